package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/google/uuid"

	"tenure.dev/tests/harness/launch"
)

// cluster is the members of one scenario.
type cluster struct {
	binary  string
	members launch.Cluster
	direct  *http.Client
	login   []string // environment variables for the login of a driver, if it needs one
}

// newCluster describes the members without starting them.
func newCluster(binary, directory string, members int, flags string) *cluster {
	// Scenarios only kill processes, so writes survive without a sync.
	command := binary + " serve --data-dir {dir} --listen {ip}:{port} --insecure --unsafe-no-fsync " + flags
	return &cluster{
		binary:  binary,
		members: launch.New(command, filepath.Join(directory, "data"), members),
		direct:  &http.Client{Timeout: 2 * launch.Timeout, Transport: &http.Transport{MaxIdleConnsPerHost: 4}},
	}
}

func startCluster(binary, directory string, s scenario) (*cluster, error) {
	flags := s.Flags
	if s.Guarded {
		flags += " " + guardFlags
	}
	c := newCluster(binary, directory, max(s.Members, 1), flags)

	// A proxy keeps its member's address after a kill, so the port must be reserved.
	if slices.ContainsFunc(s.Steps, func(s step) bool { return s.Member != "" }) {
		for _, m := range c.members {
			m.Port = launch.Reserve()
		}
	}
	err := c.members.Start()
	if err == nil && s.Guarded {
		c.login, err = c.guard(binary, directory)
	}
	if err != nil {
		c.stop()
		return nil, err
	}
	return c, nil
}

// A low bcrypt cost keeps the tests fast.
const (
	guardFlags = "--auto-tls --bcrypt-cost 4"
	password   = "a secret"
)

// guard turns on access control, and returns the environment variables with which a client can log
// in.
func (c *cluster) guard(binary, directory string) ([]string, error) {
	authority, err := exec.Command(binary, "certs", "ca", "--data-dir", c.members[0].Dir).Output()
	if err != nil {
		return nil, fmt.Errorf("`tenure certs ca`: %w", err)
	}
	authorityFile, passwordFile := filepath.Join(directory, "authority.pem"), filepath.Join(directory, "password")
	if err := os.WriteFile(authorityFile, authority, 0o600); err != nil {
		return nil, err
	}
	if err := os.WriteFile(passwordFile, []byte(password), 0o600); err != nil {
		return nil, err
	}
	for _, step := range []struct{ call, body string }{
		{"users:add", `{"name": "root", "password": "` + password + `", "roles": ["root"]}`},
		{"roles:add", `{"name": "app"}`},
		{"roles:grant", `{"name": "app", "permission": {"kind": "all", "read": true, "write": true}}`},
		{"users:add", `{"name": "app", "password": "` + password + `", "roles": ["app"]}`},
		{"access:enable", `{}`},
	} {
		got, err := c.ask("POST", "/v1/"+step.call, []byte(step.body), uuid.NewString())
		if err == nil && got.status != http.StatusOK {
			err = fmt.Errorf("%s", got.body)
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", step.call, err)
		}
	}
	return []string{"TENURE_CACERT=" + authorityFile, "TENURE_USER=app", "TENURE_PASSWORD_FILE=" + passwordFile}, nil
}

func (c *cluster) stop() {
	c.members.Kill()
	c.direct.CloseIdleConnections()
}

// canServe reports whether a member runs, and has not started a cluster of its own.
func (c *cluster) canServe(m *launch.Member) bool {
	return m.Alive() && !m.Frozen() && len(m.Cluster) == len(c.members)
}

// leader waits until a member leads and is followed by a majority.
func (c *cluster) leader() (leader int, err error) {
	err = launch.Until(launch.Timeout, func() error {
		leader = slices.IndexFunc(c.members, func(m *launch.Member) bool {
			var status struct {
				ID       string `json:"member_id"`
				Leader   string `json:"leader"`
				Majority bool   `json:"has_majority"`
			}
			if !c.canServe(m) {
				return false
			}
			got, err := c.send(m, "GET", "/v1/status", nil, "")
			return err == nil && json.Unmarshal(got.body, &status) == nil && status.Majority && status.ID == status.Leader
		})
		if leader < 0 {
			return errors.New("no member leads")
		}
		return nil
	})
	return leader, err
}

// do runs the verb of a `member` step.
func (c *cluster) do(verb string, i int) error {
	m := c.members[i]
	switch verb {
	case "kill":
		m.Kill()
		return nil
	case "start":
		return m.Spawn()
	case "wipe":
		m.Kill()
		if err := os.RemoveAll(m.Dir); err != nil {
			return err
		}
		return m.Spawn()
	case "split":
		// Simulates a member whose disk was replaced, and which is started without `--join`.
		m.Kill()
		m.Command, m.Cluster = strings.Replace(m.Command, " --cluster {cluster}", "", 1), launch.Cluster{m}
		if err := os.Rename(m.Dir, m.Dir+".lost"); err != nil {
			return err
		}
		return m.Cluster.Start()
	case "backup":
		return c.run("backup", "save", m.Dir+".backup", "--endpoints", m.Addr())
	case "restore":
		m.Kill()
		if err := os.RemoveAll(m.Dir); err != nil {
			return err
		}
		if err := c.run("restore", m.Dir+".backup", "--data-dir", m.Dir, "--name", "n0", "--replace", "--no-hold"); err != nil {
			return err
		}
		return m.Cluster.Start()
	case "unsplit":
		// Gives a single member the data back that `split` has taken.
		m.Kill()
		if err := errors.Join(os.RemoveAll(m.Dir), os.Rename(m.Dir+".lost", m.Dir)); err != nil {
			return err
		}
		return m.Cluster.Start()
	case "freeze":
		return m.Freeze()
	case "continue":
		return m.Resume()
	}
	return fmt.Errorf("a member cannot %q: use `kill`, `start`, `wipe`, `split`, `unsplit`, `backup`, `restore`, `freeze` or `continue`", verb)
}

func (c *cluster) run(args ...string) error {
	if output, err := exec.Command(c.binary, args...).CombinedOutput(); err != nil {
		return fmt.Errorf("`tenure %s`: %w: %s", args[0], err, output)
	}
	return nil
}

type response struct {
	status int
	body   []byte
}

type object = map[string]any

var errRefused = errors.New("refused")

// call is like ask, but decodes the response. Without a body, it sends a GET.
func (c *cluster) call(path string, body object, reply any) error {
	method, content, id := "GET", "", ""
	if body != nil {
		method, content, id = "POST", show(body), uuid.NewString()
	}

	got, err := c.ask(method, "/v1/"+path, []byte(content), id)
	if err != nil {
		return err
	}
	if got.status != http.StatusOK {
		return fmt.Errorf("%s was %w: %s", path, errRefused, got.body)
	}
	return json.Unmarshal(got.body, &reply)
}

// ask calls the HTTP API of any member that can respond, bypassing the client under test.
func (c *cluster) ask(method, path string, body []byte, id string) (got response, err error) {
	err = launch.Until(launch.Timeout, func() error {
		last := errors.New("every member is killed, frozen or alone")
		for _, m := range c.members {
			if !c.canServe(m) {
				continue
			}
			// The id makes it safe to retry while the members elect a leader.
			if got, last = c.send(m, method, path, body, id); last != nil {
				continue
			}
			if got.status != http.StatusServiceUnavailable {
				return nil
			}
			last = fmt.Errorf("%s", got.body)
		}
		return last
	})
	return got, err
}

func (c *cluster) send(m *launch.Member, method, path string, body []byte, id string) (response, error) {
	request, err := http.NewRequest(method, m.URL()+path, bytes.NewReader(body))
	if err != nil {
		return response{}, err
	}
	if id != "" {
		request.Header.Set("Idempotency-Key", id)
	}
	if c.login != nil {
		request.SetBasicAuth("root", password)
	}
	reply, err := c.direct.Do(request)
	if err != nil {
		return response{}, err
	}
	defer reply.Body.Close()
	text, err := io.ReadAll(reply.Body)
	return response{reply.StatusCode, text}, err
}
