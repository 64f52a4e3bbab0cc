package main

// With -generate, the suite runs handlers and faults that come from a seed:
//
//   - plan.go makes them,
//   - trial.go runs them with a client,
//   - recorder.go is the provider that the handlers call,
//   - oracle.go checks the promises,
//   - waits.go adds waits and sleeps to these,
//   - ledger.go adds money,
//   - deaths.go demands a reason for each dead job,
//   - deployments.go changes a handler's steps and waits between its attempts,
//   - cleanups.go follows the jobs that end badly, and
//   - this file reports the findings.

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"
)

type generateOptions struct {
	isOn        bool
	seed, seeds uint64
	faults      string
	replay      string
}

// namedPlan is a plan with the flags that run it again.
type namedPlan struct {
	plan
	flags string
}

func (o generateOptions) plans() (plans []namedPlan, _ error) {
	if o.replay != "" {
		text, err := os.ReadFile(o.replay)
		if err != nil {
			return nil, err
		}
		var p plan
		if err := strictly(text, &p); err != nil {
			return nil, fmt.Errorf("%s: %w", o.replay, err)
		}
		return []namedPlan{{p, "-replay " + o.replay}}, p.check()
	}

	kinds, flags := faultKinds, "-generate"
	if o.faults != "" {
		kinds = strings.Split(o.faults, ",")
		flags += " -faults " + o.faults
	}
	for _, kind := range kinds {
		if err := checkFaultKind(kind); err != nil {
			return nil, err
		}
	}

	for seed := o.seed; seed < o.seed+o.seeds; seed++ {
		plans = append(plans, namedPlan{generate(seed, kinds), fmt.Sprint(flags, " -seed ", seed)})
	}
	return plans, nil
}

// trialVerdict is the result of a plan with a client.
type trialVerdict struct {
	word, details  string
	passedHandlers int // how many have no finding
}

// runGenerated runs every plan with every client.
func runGenerated(o options) (bool, error) {
	plans, err := o.generate.plans()
	if err != nil {
		return false, err
	}

	var (
		mu             sync.Mutex
		group          sync.WaitGroup
		counts         = map[string]int{}
		passedHandlers = map[string]int{}
	)
	slots := make(chan struct{}, cmp.Or(o.parallel, parallelTrials))
	for _, p := range plans {
		for _, client := range o.clients {
			slots <- struct{}{}
			group.Go(func() {
				defer func() { <-slots }()
				began := time.Now()
				it := judgeTrial(o.binary, client, p.plan)

				mu.Lock()
				defer mu.Unlock()
				counts[it.word]++
				passedHandlers[client.Name] += it.passedHandlers
				it.report(client.Name, p.flags, time.Since(began))
			})
		}
	}
	group.Wait()

	for _, client := range o.clients {
		fmt.Printf("%s: %d handlers kept all promises\n", client.Name, passedHandlers[client.Name])
	}
	fmt.Printf("%d unsure, %d skipped\n", counts["unsure"], counts["skipped"])
	fmt.Printf("%d passed, %d failed\n", counts["ok"], counts["FAIL"])
	return counts["FAIL"] == 0, nil
}

func (v trialVerdict) report(client, flags string, took time.Duration) {
	fmt.Printf("%-7s %-10s %-32s %4.1f s\n", v.word, client, flags, took.Seconds())
	if v.word == "FAIL" {
		fmt.Println("repeat:", flags)
	}
	fmt.Println("      " + strings.ReplaceAll(v.details, "\n", "\n      "))
}

func judgeTrial(binary string, client client, p plan) trialVerdict {
	result, err := runTrial(binary, client, p)
	if errors.Is(err, errUnsupported) || errors.Is(err, errNoPostgres) {
		return trialVerdict{word: "skipped", details: err.Error()}
	}
	if err != nil {
		return trialVerdict{word: "FAIL", details: err.Error()}
	}

	groups := result.findings()
	if len(groups) == 0 {
		return trialVerdict{"ok", result.summary(), result.passedHandlers()}
	}

	word := "unsure"
	if groups[0].blame == violated || os.Getenv("TENURE_TIME_LIMITS") == "1" {
		word = "FAIL"
	}
	lines := []string{result.summary()}
	for _, g := range groups {
		lines = append(lines, g.String())
		if len(g.histories) > 0 {
			lines = append(lines, "  "+strings.Join(g.histories[0].describe(g.step), "\n  "))
		}
	}
	lines = append(lines, "save this scenario in a file, and run it with -replay FILE:", reduce(p, groups).String())
	return trialVerdict{word, strings.Join(lines, "\n"), result.passedHandlers()}
}

func (r trialResult) passedHandlers() (count int) {
	for _, h := range r.histories {
		if len(h.check()) == 0 {
			count++
		}
	}
	return count
}

// findingGroup is the first finding of its kind, and all handlers that have one.
type findingGroup struct {
	finding
	histories []history
}

func (g findingGroup) String() string {
	text := fmt.Sprintf("promise %d: %s", g.promise, g.summary)
	if len(g.histories) > 0 {
		text += fmt.Sprintf(" (jobs: %d)", len(g.histories))
	}
	if g.blame == unsure {
		text += ", but the machine may have stalled"
	}
	return text
}

// findings returns the violations, and then the unsure findings.
func (r trialResult) findings() (groups []findingGroup) {
	for _, h := range r.histories {
		isCounted := map[int]bool{}
		for _, f := range h.check() {
			isAlike := func(g findingGroup) bool { return g.summary == f.summary && g.blame == f.blame }
			at := slices.IndexFunc(groups, isAlike)
			if at < 0 {
				at = len(groups)
				groups = append(groups, findingGroup{f, []history{h}})
			} else if !isCounted[at] {
				groups[at].histories = append(groups[at].histories, h)
			}
			isCounted[at] = true
		}
	}
	if blame := r.judgeCompensations(); blame != excused {
		f := finding{4, blame, "a handler made a change after a step without a stored outcome", noStep}
		groups = append(groups, findingGroup{finding: f})
	}
	if mostAtOnce(r.activities()) > r.slots {
		f := finding{9, violated, "a worker ran more handlers than it has slots", noStep}
		groups = append(groups, findingGroup{finding: f})
	}

	slices.SortStableFunc(groups, func(a, b findingGroup) int { return cmp.Compare(b.blame, a.blame) })
	return groups
}

func (r trialResult) activities() (all []activity) {
	for _, h := range r.histories {
		all = append(all, h.activities()...)
		if h.cleanup != nil {
			all = append(all, h.cleanup.activities()...)
		}
	}
	return all
}

// judgeCompensations compares two counts, because all handlers change the same key.
func (r trialResult) judgeCompensations() blame {
	if r.compensations == 0 {
		return excused
	}

	lateCatches := 0
	for _, h := range r.histories {
		lateCatches += h.lateCatches()
	}

	// A worker that exits may make its change, and never report what it has caught.
	hasExited := slices.ContainsFunc(r.histories[0].incidents, func(it incident) bool {
		return it.kind == deploy || it.kind == kill
	})
	if r.compensations <= lateCatches || hasExited {
		return unsure
	}
	return violated
}

// reduce keeps two handlers for each kind of finding. Handlers are independent, but a lighter load
// changes their timing, so a single one could miss its fault.
func reduce(p plan, groups []findingGroup) plan {
	isKept := map[string]bool{}
	for _, g := range groups {
		for _, h := range g.histories[:min(2, len(g.histories))] {
			isKept[h.Name] = true
		}
	}

	if len(isKept) > 0 {
		p.Handlers = slices.DeleteFunc(slices.Clone(p.Handlers), func(h handler) bool { return !isKept[h.Name] })
	}
	return p
}

func (r trialResult) summary() string {
	states := map[string]int{}
	cleanedUp := 0
	for _, h := range r.histories {
		states[h.job.State]++
		if h.job.Cleanup != nil && h.job.Cleanup.State == "done" {
			cleanedUp++
		}
	}
	undecided := len(r.histories) - states["done"] - states["dead"]
	text := fmt.Sprintf("%d jobs done, %d dead (%d cleaned up), %d undecided",
		states["done"], states["dead"], cleanedUp, undecided)

	var longestStall time.Duration
	for _, it := range r.histories[0].incidents {
		if r.histories[0].isStallOfMachine(it) {
			longestStall = max(longestStall, it.ended-it.began)
		}
		if it.kind != stall && it.kind != noFault {
			text += fmt.Sprintf("; %s from %.1f to %.1f s", it.kind, it.began.Seconds(), it.ended.Seconds())
		}
	}
	if longestStall > 0 {
		text += fmt.Sprintf("; stalls of up to %.1f s", longestStall.Seconds())
	}
	return text
}
