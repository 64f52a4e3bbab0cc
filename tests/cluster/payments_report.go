package main

// The report of the payments proof: a section of docs/internals/payments.md, its chart, and a line of
// README.md.

import (
	"cmp"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"sort"
	"strings"
	"time"
)

// chartStyle has the colours of site/charts.py.
const chartStyle = "svg{--paper:#f6f7f9;--ours:#2f5fd0;--peer:#9aa3b0;--quiet:#59616e;fill:#1b1f27}" +
	"@media(prefers-color-scheme:dark){svg{--paper:#272a35;--ours:#92b4ff;--peer:#6b7482;--quiet:#a0a8b5;fill:#e6e8ec}}" +
	".paper{fill:var(--paper)}.ours{fill:var(--ours)}.peer{fill:var(--peer)}.quiet{fill:var(--quiet)}"

func commas(n int) string {
	if n < 1000 {
		return fmt.Sprint(n)
	}
	return fmt.Sprintf("%s,%03d", commas(n/1000), n%1000)
}

func (p *paymentsRun) table() string {
	text := "| Route | Provider | Payments | Charged twice | Lost | Booked wrongly | Lookups by the hook | Repeats that the provider ignored |\n" +
		"|---|---|--:|--:|--:|--:|--:|--:|\n"
	for i, r := range routes {
		name, kind := r.entry+", "+r.method, "charges every request"
		if r.deduplicates {
			kind = "honours keys"
		}
		text += fmt.Sprintf("| %s | %s |", name, kind)
		every := func(int, payment, []int) bool { return true }
		for _, count := range []int{p.count(i, every), p.count(i, chargedTwice), p.count(i, lost), p.count(i, misbooked),
			p.provider.lookups[i], p.provider.absorbed[i]} {
			text += " " + commas(count) + " |"
		}
		text += "\n"
	}
	return text
}

// latencies returns the sorted times to a receipt of the payments that began in a period.
func (p *paymentsRun) latencies(from, to time.Duration) (sorted []time.Duration) {
	position := func(at time.Duration) int {
		return sort.Search(len(p.payments), func(i int) bool { return p.payments[i].began >= at })
	}
	for _, it := range p.payments[position(from):position(to)] {
		sorted = append(sorted, it.latency)
	}
	slices.Sort(sorted)
	return sorted
}

func percentile(sorted []time.Duration, percent int) float64 {
	if len(sorted) == 0 {
		return 0
	}
	return sorted[(len(sorted)-1)*percent/100].Seconds()
}

// byName groups faults, in the order in which they first appear.
func byName(periods []faultPeriod) (names []string, groups map[string][]faultPeriod) {
	groups = map[string][]faultPeriod{}
	for _, e := range periods {
		if groups[e.name] == nil {
			names = append(names, e.name)
		}
		groups[e.name] = append(groups[e.name], e)
	}
	return names, groups
}

// chart draws the latency over time, and below it a row for each kind of fault.
func (p *paymentsRun) chart() string {
	const left, width, base, columns = 295.0, 450.0, 190.0, 90
	x := func(at time.Duration) float64 { return left + width*min(1, at.Seconds()/p.took.Seconds()) }
	height := func(seconds float64) float64 { return 38 * math.Log10(max(seconds, 0.01)/0.01) }
	var svg strings.Builder
	label := func(x, y float64, anchor, class, text string) {
		fmt.Fprintf(&svg, `<text x="%.0f" y="%.0f" text-anchor="%s" class="%s">%s</text>`+"\n", x, y, anchor, class, text)
	}
	bar := func(x, y, width, height float64, class string) {
		fmt.Fprintf(&svg, `<rect x="%.1f" y="%.1f" width="%.1f" height="%.1f" class="%s"/>`+"\n", x, y, width, height, class)
	}
	label(14, 26, "start", "", "Time to a receipt, by the start of the payment")
	label(14, 44, "start", "ours", "median")
	label(14, 60, "start", "quiet", "slowest")
	for _, seconds := range []float64{0.01, 0.1, 1, 10} {
		label(left-8, base-height(seconds)+4, "end", "quiet", fmt.Sprint(seconds, " s"))
	}
	for i := range time.Duration(columns) {
		from := p.took * i / columns
		sorted := p.latencies(from, p.took*(i+1)/columns)
		slowest, median := height(percentile(sorted, 100)), height(percentile(sorted, 50))
		bar(x(from), base-slowest, 4, slowest, "peer")
		bar(x(from), base-median, 4, median, "ours")
	}
	for i := range time.Duration(5) {
		label(x(p.took*i/5), base+16, "start", "quiet", fmt.Sprintf("%.0f s", (p.took*i/5).Seconds()))
	}
	y := base + 26
	names, groups := byName(slices.Concat(p.memberFaults, p.appFaults))
	for _, name := range names {
		label(left-8, y+10, "end", "", name)
		for _, e := range groups[name] {
			bar(x(e.from), y, max(1, x(e.to)-x(e.from)), 11, "quiet")
		}
		y += 16
	}
	return fmt.Sprintf(`<svg xmlns="http://www.w3.org/2000/svg" width="760" height="%.0f" viewBox="0 0 760 %.0f"`+
		` font-family="system-ui, sans-serif" font-size="11.5">`+"\n<style>%s</style>\n"+
		`<rect class="paper" width="100%%" height="100%%" rx="10"/>`+"\n%s</svg>\n", y+10, y+10, chartStyle, &svg)
}

// staleWrites counts the refusals of the fence in the log of the database.
func (p *paymentsRun) staleWrites() int {
	log, _ := os.ReadFile(p.logPath("postgres"))
	return strings.Count(string(log), "ERROR:  token ")
}

func writeReport(p, control *paymentsRun) error {
	total, faults := commas(len(p.payments)), commas(len(p.memberFaults)+len(p.appFaults))
	twice, lostCount := p.count(everyRoute, chargedTwice), p.count(everyRoute, lost)
	sorted := p.latencies(0, p.took)
	build := "a debug build"
	if p.o.old != "" {
		build = "two builds"
	}
	var text strings.Builder
	fmt.Fprintf(&text, "**%s payments under %s faults: %d charged twice, %d lost.** On every route, the provider accepts idempotency keys\n"+
		"or lookups, and [some settings are not the defaults](#settings-that-are-not-the-defaults).\n"+
		"The payments took %.0f s, with seed %d and %s on %d cores.\n\n%s\n",
		total, faults, twice, lostCount, p.took.Seconds(), p.o.seed, build, runtime.NumCPU(), p.table())
	fmt.Fprintf(&text, "The customers sent %s payment requests, including the repeats after the restore. Writes of stale\n"+
		"workers that PostgreSQL refused: %s. Committed log entries that the restore lost: at least %d.\n\n"+
		"### The control run\n\n"+
		"The same routes, without keys, hooks and tokens. **The provider gets no idempotency keys either.**\n"+
		"So the control shows that the test can find double charges, not how many Tenure prevents in a shop\n"+
		"that already uses its provider's keys.\n\n%s\n",
		commas(int(p.requests.Load())), commas(p.staleWrites()), p.lostEntries, control.table())
	fmt.Fprintf(&text, "### Timeline\n\n![The time to a receipt during the run, and the periods of the faults](../images/payments.svg)\n\n"+
		"The median time to a receipt was %.2f s, the 99th percentile %.1f s, and the longest %.1f s.\n\n"+
		"| Fault | First at | Times | Payments begun | Median | Slowest |\n|---|--:|--:|--:|--:|--:|\n",
		percentile(sorted, 50), percentile(sorted, 99), percentile(sorted, 100))
	names, groups := byName(slices.Concat(p.memberFaults, p.appFaults))
	for _, name := range names {
		var during []time.Duration
		for _, e := range groups[name] {
			during = append(during, p.latencies(e.from, e.to)...)
		}
		slices.Sort(during)
		fmt.Fprintf(&text, "| %s | %.0f s | %d | %s | %.2f s | %.1f s |\n", name, groups[name][0].from.Seconds(),
			len(groups[name]), commas(len(during)), percentile(during, 50), percentile(during, 100))
	}
	line := fmt.Sprintf("[%s payments under %s faults](docs/internals/payments.md): %d charged twice and %d lost, with a payment provider that accepts idempotency keys or lookups.",
		total, faults, twice, lostCount)
	return cmp.Or(
		replaceIn(filepath.Join(p.o.report, "docs/internals/payments.md"), `(?s)<!-- report -->.*<!-- end -->`, "<!-- report -->\n\n"+text.String()+"\n<!-- end -->"),
		replaceIn(filepath.Join(p.o.report, "README.md"), `\[.*\]\(docs/internals/payments\.md\).*`, line),
		os.WriteFile(filepath.Join(p.o.report, "docs/images/payments.svg"), []byte(p.chart()), 0o644))
}

func replaceIn(path, pattern, text string) error {
	old, err := os.ReadFile(path)
	position := regexp.MustCompile(pattern)
	if err != nil || !position.Match(old) {
		return cmp.Or(err, fmt.Errorf("%s does not contain %s", path, pattern))
	}
	return os.WriteFile(path, position.ReplaceAllLiteral(old, []byte(text)), 0o644)
}
