// Command conformance checks that a client of Tenure keeps the promises of all clients, in any
// language.
//
//	conformance [-client NAME=COMMAND]... [-only RE] [-tier T] [-list] [-strict] [-selfcheck]
//	conformance [-client NAME=COMMAND]... -generate [-seed N] [-seeds N] [-faults KINDS] [-selfcheck]
//	conformance [-client NAME=COMMAND]... -replay FILE
//	conformance [-client NAME=COMMAND]... -replicas [-rounds N] [-faults KINDS] [-selfcheck]
//	conformance [-client NAME=COMMAND]... -discovery [-rounds N] [-faults KINDS] [-selfcheck]
//
// Each scenario has its own members, proxies that inject network faults, and one process of the
// client (its driver). The program checks the responses of the client, and asks the members
// directly for their state.
//
// The scenarios are in scenarios/*.json. README.md describes them and the protocol of a driver.
// TENURE is the path of the tenure binary.
package main

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"tenure.dev/tests/harness/launch"
)

const (
	parallelScenarios = 32
	parallelTrials    = 4 // each keeps a hundred short leases alive
)

// verdict is the result of a scenario with a client.
type verdict struct {
	client   int
	scenario string
	err      error
	took     time.Duration
}

func main() {
	var o options
	flag.Func("client", "a driver as `NAME=COMMAND`; repeatable (default: the clients of this repository)", o.add)
	only := flag.String("only", "", "run only scenarios whose name matches this `regular expression`")
	flag.StringVar(&o.tier, "tier", "", "run only this `tier`: second has the expensive scenarios, and first the others")
	list := flag.Bool("list", false, "list the scenarios without running them")
	flag.BoolVar(&o.isStrict, "strict", false, "fail if a client lacks a call that a scenario needs")
	flag.BoolVar(&o.selfcheck, "selfcheck", false, "add bugs to a copy of the Python client, and fail if they are not detected; with -strict, beside the scenarios")
	flag.IntVar(&o.parallel, "parallel", 0, fmt.Sprintf("the number of scenarios that run at the same time (default %d; with -generate, %d)", parallelScenarios, parallelTrials))
	flag.BoolVar(&o.generate.isOn, "generate", false, "run generated handlers and faults instead of the written scenarios")
	flag.Uint64Var(&o.generate.seed, "seed", 0, "with -generate, start at this seed")
	flag.Uint64Var(&o.generate.seeds, "seeds", 1, "with -generate, run this number of seeds")
	flag.StringVar(&o.generate.faults, "faults", "", "with -generate, -replicas or -discovery, use only these `kinds`, separated by commas; for -generate: "+strings.Join(faultKinds, ","))
	flag.StringVar(&o.generate.replay, "replay", "", "run the generated scenario in this `file`")
	flag.BoolVar(&o.replicas, "replicas", false, "run three replicas that elect a leader under faults, instead of the written scenarios")
	flag.BoolVar(&o.discovery, "discovery", false, "run a front end that follows three instances under faults, instead of the written scenarios")
	flag.IntVar(&o.rounds, "rounds", 1, "with -replicas or -discovery, inject each fault this number of times")
	flag.Parse()
	ok, err := run(o, *only, *list)
	if err != nil {
		fmt.Fprintln(os.Stderr, "conformance:", err)
		os.Exit(2)
	}
	if !ok {
		os.Exit(1)
	}
}

type options struct {
	clients   []client
	isStrict  bool
	tier      string
	selfcheck bool
	parallel  int
	binary    string
	generate  generateOptions
	replicas  bool
	discovery bool
	rounds    int
}

func (o *options) add(text string) error {
	name, command, ok := strings.Cut(text, "=")
	if fields := strings.Fields(command); ok && len(fields) > 0 {
		o.clients = append(o.clients, client{Name: name, Command: fields})
		return nil
	}
	return errors.New("use NAME=COMMAND, such as `Rust=target/debug/examples/conformance`")
}

func run(o options, only string, list bool) (bool, error) {
	pattern, err := regexp.Compile(only)
	if err != nil {
		return false, err
	}
	all, err := scenarios()
	if err != nil {
		return false, err
	}
	if !slices.Contains([]string{"", "first", "second"}, o.tier) {
		return false, fmt.Errorf("unknown tier %q: use first or second", o.tier)
	}
	var chosen []scenario
	for _, s := range all {
		if pattern.MatchString(s.Name) && (o.tier == "" || s.Expensive == (o.tier == "second")) {
			chosen = append(chosen, s)
		}
	}
	if list {
		for _, s := range chosen {
			fmt.Printf("%-32s %s\n", s.Name, s.Promise)
		}
		return true, nil
	}
	if o.binary, err = exec.LookPath(os.Getenv("TENURE")); err == nil {
		o.binary, err = filepath.Abs(o.binary)
	}
	if err != nil {
		return false, fmt.Errorf("set TENURE to the path of the tenure binary: %w", err)
	}
	if len(chosen) == 0 {
		return false, fmt.Errorf("no scenario matches %q; -list shows all", only)
	}
	if o.clients == nil {
		if o.clients, err = ourClients(); err != nil {
			return false, err
		}
	}
	for _, client := range o.clients {
		driver, err := startDriver(client, []string{fmt.Sprint("127.0.0.1:", launch.Reserve())})
		if err == nil {
			err = driver.ready()
			driver.kill()
		}
		if err != nil {
			return false, fmt.Errorf("%s: %w", client.Name, err)
		}
	}

	if o.replicas {
		return replicasMode.run(o)
	}
	if o.discovery {
		return discoveryMode.run(o)
	}
	if o.generate.isOn && o.selfcheck {
		return selfcheckGenerated(o)
	}
	if o.generate.isOn || o.generate.replay != "" {
		return runGenerated(o)
	}

	var (
		passed, failed int
		verdicts       []verdict
		group          sync.WaitGroup
	)
	if o.selfcheck {
		group.Go(func() { passed, failed, err = selfcheck(o, all, pattern) })
	}
	if !o.selfcheck || o.isStrict {
		verdicts = playAll(o, chosen)
	}
	if group.Wait(); err != nil {
		return false, err
	}
	for _, it := range verdicts {
		switch {
		case it.err == nil:
			passed++
		case !errors.Is(it.err, errUnsupported):
			failed++
		case o.isStrict:
			fmt.Printf("FAIL %s: %s lacks a call, which -strict does not allow\n", it.scenario, o.clients[it.client].Name)
			failed++
		}
	}
	fmt.Printf("%d passed, %d failed\n", passed, failed)
	return failed == 0, nil
}

// playAll runs every scenario with every client. The scenarios with the longest waits start first,
// so that the others run during these waits.
func playAll(o options, chosen []scenario) []verdict {
	order := make([]int, len(chosen))
	for i := range order {
		order[i] = i
	}
	slices.SortStableFunc(order, func(a, b int) int { return chosen[b].waits() - chosen[a].waits() })
	verdicts := make([]verdict, 0, len(chosen)*len(o.clients))
	var (
		mu    sync.Mutex
		group sync.WaitGroup
	)
	slots := make(chan struct{}, cmp.Or(o.parallel, parallelScenarios))
	for _, s := range order {
		for c := range o.clients {
			slots <- struct{}{}
			group.Go(func() {
				defer func() { <-slots }()
				began := time.Now()
				err := play(o.binary, o.clients[c], chosen[s], launch.Timeout)
				it := verdict{client: c, scenario: chosen[s].Name, err: err, took: time.Since(began)}
				mu.Lock()
				defer mu.Unlock()
				verdicts = append(verdicts, it)
				report(o.clients[c].Name, chosen[s], it)
			})
		}
	}
	group.Wait()
	return verdicts
}

func report(client string, s scenario, it verdict) {
	word := "ok"
	if errors.Is(it.err, errUnsupported) {
		word = "lacks"
	} else if it.err != nil {
		word = "FAIL"
	}
	text := fmt.Sprintf("%-5s %-10s %-32s %4.1f s\n", word, client, s.Name, it.took.Seconds())
	if word == "FAIL" {
		text += fmt.Sprintf("repeat: -only '^%s$'\n      promise: %s\n      %s\n", s.Name, s.Promise, strings.ReplaceAll(it.err.Error(), "\n", "\n      "))
	}
	fmt.Print(text)
}
