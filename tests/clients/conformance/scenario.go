package main

import (
	"bytes"
	"embed"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"path"
	"strconv"
	"strings"
)

//go:embed scenarios/*.json
var files embed.FS

// scenario checks one promise. README.md describes the fields.
type scenario struct {
	Name    string `json:"name"`
	Promise string `json:"promise"`
	// Members is the cluster size; 0 means 1. Proxies is the number of addresses that the client is
	// given: at least one for each member.
	Members int `json:"members"`
	Proxies int `json:"proxies"`
	// Expensive scenarios belong to the second tier.
	Expensive bool `json:"expensive"`
	// The member uses TLS and requires a login.
	Guarded bool `json:"guarded"`
	// Flags are added to the command of each member.
	Flags string `json:"flags"`
	Steps []step `json:"steps"`

	topic string // the name of its file
}

// waits estimates the total time of all steps that wait or poll.
func (s *scenario) waits() (ms int) {
	for _, step := range s.Steps {
		ms += step.WaitMS
		if step.Until {
			ms += step.LatencyMS
		}
	}
	return ms
}

// step is one action: exactly one field of the first group is set.
type step struct {
	Call   string `json:"call"`   // a call of the client under test
	Ask    string `json:"ask"`    // METHOD /path of the HTTP API, sent to a member; or `provider`
	Await  string `json:"await"`  // waits for a call that was started with `later`
	Net    string `json:"net"`    // the network between client and members, see setNetwork
	Driver string `json:"driver"` // freeze, continue, kill or start
	Member string `json:"member"` // a verb of cluster.do, and a number or `leader`
	Cut    string `json:"cut"`    // truncate this file to `bytes`
	WaitMS int    `json:"wait_ms"`
	Renew  string `json:"renew"` // keep the session with this id alive, until somebody ends it

	If    map[string]any `json:"if"` // skip the step unless these references have these values
	On    string         `json:"on"`
	As    string         `json:"as"`
	Args  map[string]any `json:"args"`
	Body  map[string]any `json:"body"`
	ID    string         `json:"id"`    // the request id of an ask; by default a new one for each try
	Later string         `json:"later"` // do not wait; an `await` step refers to the call by this name
	Times int            `json:"times"` // how many times to make the call, concurrently
	Proxy *int           `json:"proxy"` // the index of the affected proxy; absent means all
	Bytes int64          `json:"bytes"`
	Since string         `json:"since"` // wait_ms counts from the end of the step of this name

	// The expected result. Without gives and fails, the call must succeed.
	Gives any  `json:"gives"`
	Fails any  `json:"fails"`
	Until bool `json:"until"` // repeat until the result is as expected
	// The time limit of the step, enforced only with TENURE_TIME_LIMITS=1.
	LatencyMS int `json:"latency_ms"`
}

func (s *step) String() string {
	switch {
	case s.Call != "":
		return "call " + s.Call
	case s.Ask != "":
		return "ask " + s.Ask
	case s.Await != "":
		return "await " + s.Await
	case s.Net != "":
		return "net " + s.Net
	case s.Driver != "":
		return "driver " + s.Driver
	case s.Member != "":
		return "member " + s.Member
	case s.Cut != "":
		return "cut " + s.Cut
	case s.Renew != "":
		return "renew " + s.Renew
	}
	return fmt.Sprintf("wait %d ms", s.WaitMS)
}

// check finds incomplete or contradictory steps, and names that no earlier step has defined.
func (s *scenario) check() error {
	if s.Guarded && s.Members > 1 {
		return errors.New("only one member can be guarded: several would need a common secret")
	}
	known := map[string]bool{"directory": true, "provider": true, "large": true, "index": true}
	for i := range s.Steps {
		step := &s.Steps[i]
		if err := step.check(); err != nil {
			return fmt.Errorf("step %d: %w", i+1, err)
		}
		names := []string{step.Since, step.Await}
		for _, path := range reference.FindAllString(show(step), -1) {
			names = append(names, strings.Split(path[1:], ".")[0])
		}
		for _, name := range names {
			if name != "" && !known[name] {
				return fmt.Errorf("step %d: no step before has the name %q", i+1, name)
			}
		}
		known[step.As], known[step.Later] = true, true
	}
	return nil
}

func (s *step) check() error {
	verbs := 0
	for _, set := range []bool{s.Call != "", s.Ask != "", s.Await != "", s.Net != "", s.Driver != "", s.Member != "", s.Cut != "", s.WaitMS != 0, s.Renew != ""} {
		if set {
			verbs++
		}
	}
	if verbs != 1 {
		return errors.New("a step has one of call, ask, await, net, driver, member, cut, wait_ms and renew")
	}
	if s.Gives != nil && s.Fails != nil {
		return errors.New("a call gives or fails, not both")
	}
	if s.Until && (s.Later != "" || s.Await != "") {
		return errors.New("until repeats a call, which cannot also be awaited later")
	}
	return nil
}

// scenarios reads all scenarios, in the order of the files and their lines.
func scenarios() ([]scenario, error) {
	entries, err := files.ReadDir("scenarios")
	if err != nil {
		return nil, err
	}
	var all []scenario
	names := map[string]bool{}
	for _, entry := range entries {
		text, err := files.ReadFile(path.Join("scenarios", entry.Name()))
		if err != nil {
			return nil, err
		}
		var some []scenario
		if err := strictly(text, &some); err != nil {
			return nil, fmt.Errorf("%s: %w", entry.Name(), err)
		}
		for _, one := range some {
			one.topic = strings.TrimSuffix(entry.Name(), ".json")
			if names[one.Name] || one.Name == "" || one.Promise == "" || len(one.Steps) == 0 {
				return nil, fmt.Errorf("%s: `%s` has no name of its own, no promise or no steps", entry.Name(), one.Name)
			}
			names[one.Name] = true
			if err := one.check(); err != nil {
				return nil, fmt.Errorf("%s: %s, %w", entry.Name(), one.Name, err)
			}
			all = append(all, one)
		}
	}
	return all, nil
}

// strictly decodes JSON and refuses unknown fields. Errors contain the line.
func strictly(text []byte, into any) error {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.DisallowUnknownFields()
	decoder.UseNumber()
	err := decoder.Decode(into)
	if err == nil {
		if _, err = decoder.Token(); err == io.EOF {
			return nil
		}
		err = errors.New("something follows the list")
	}
	return fmt.Errorf("line %d: %w", 1+bytes.Count(text[:decoder.InputOffset()], []byte("\n")), err)
}

// fits reports the first difference between a response and the expected value. Only the expected
// fields of an object are compared, but every element of a list. Numbers may be strings, like ids
// of 64 bits. `> N` is a larger number, `a|b` one of two texts, and `?` any value except null.
// `~ a` is a text that contains a, and `!~ a` a text that does not.
func fits(wanted, got any) error {
	switch wanted := wanted.(type) {
	case map[string]any:
		object, ok := got.(map[string]any)
		if !ok {
			return fmt.Errorf("wanted an object, got %s", show(got))
		}
		for name, value := range wanted {
			if err := fits(value, object[name]); err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
		}
		return nil
	case []any:
		list, ok := got.([]any)
		if !ok || len(list) != len(wanted) {
			return fmt.Errorf("wanted %s, got %s", show(wanted), show(got))
		}
		for i := range wanted {
			if err := fits(wanted[i], list[i]); err != nil {
				return fmt.Errorf("%d: %w", i, err)
			}
		}
		return nil
	case string:
		text := plain(got)
		if least, ok := strings.CutPrefix(wanted, "> "); ok {
			least, err := strconv.ParseInt(least, 10, 64)
			number, not := strconv.ParseInt(text, 10, 64)
			if err == nil && not == nil && number > least {
				return nil
			}
		} else if operator, part, _ := strings.Cut(wanted, " "); operator == "~" || operator == "!~" {
			if got != nil && strings.Contains(text, part) == (operator == "~") {
				return nil
			}
		} else if wanted == "?" && got != nil {
			return nil
		} else if got != nil {
			for either := range strings.SplitSeq(wanted, "|") {
				if either == text {
					return nil
				}
			}
		}
	default:
		if plain(wanted) == plain(got) {
			return nil
		}
	}
	return fmt.Errorf("wanted %s, got %s", show(wanted), show(got))
}

// plain returns a text without quotes, and anything else as JSON.
func plain(value any) string {
	if text, ok := value.(string); ok {
		return text
	}
	return show(value)
}

func show(value any) string {
	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(value); err != nil {
		return fmt.Sprint(value)
	}
	return strings.TrimSuffix(text.String(), "\n")
}

// excerpt returns the beginning of a long response.
func excerpt(value any) string {
	text := show(value)
	if len(text) > 400 {
		return text[:400] + "..."
	}
	return text
}
