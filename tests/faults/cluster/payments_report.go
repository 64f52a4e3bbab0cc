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

// column is a heading, and its cell for each route.
type column struct {
	heading string
	cell    func(route int) string
}

func (p *paymentsRun) counted(heading string, filters ...filter) column {
	return column{heading, func(route int) string { return commas(p.count(append([]filter{on(route)}, filters...)...)) }}
}

func routeTable(includes func(route) bool, columns ...column) string {
	text := "| Route | Provider |"
	for _, c := range columns {
		text += " " + c.heading + " |"
	}
	text += "\n|---|---|" + strings.Repeat("--:|", len(columns)) + "\n"
	for index, r := range routes {
		if includes(r) {
			text += fmt.Sprintf("| %s | %s |", r.name, r.provider)
			for _, c := range columns {
				text += " " + c.cell(index) + " |"
			}
			text += "\n"
		}
	}
	return text
}

// headline leaves out the control's payments and faults.
func (p *paymentsRun) headline() (size, result string) {
	faults := slices.DeleteFunc(slices.Concat(p.memberFaults, p.appFaults), func(f period) bool { return strings.Contains(f.name, "control") })
	return fmt.Sprintf("%s payments under %s faults and deployments", commas(p.count(promised)), commas(len(faults))),
		fmt.Sprintf("%d charges doubled or left to a person", p.count(promised, chargedTwice)+p.count(promised, needsPerson))
}

func (p *paymentsRun) results() string {
	var text strings.Builder
	write := func(format string, values ...any) { fmt.Fprintf(&text, format+"\n", values...) }
	outside := func(id int, it *payment) bool { return !p.inLostPeriod(id, it) }
	stock := func(differences map[int]int) column {
		return column{"Stock error", func(route int) string { return fmt.Sprint(differences[route]) }}
	}
	latency := func(heading string, percent int) column {
		return column{heading, func(route int) string {
			return fmt.Sprintf("%.1f s", percentile(p.latencies(0, p.took, on(route)), percent))
		}}
	}
	build, neither, lostTime := "a debug build", on(tenureRoutes-1), (p.lostPeriod.to - p.lostPeriod.from).Seconds()
	if p.o.old != "" {
		build = "an optimised build"
	}
	size, result := p.headline()
	write("**%s: %s**, at providers with idempotency keys or lookups.\n", size, result)
	write("- The restore lost up to %.1f s of writes, with %d accepted jobs. Outside that period, %d jobs and %d payments were lost.",
		lostTime, p.count(promised, jobIsLost, p.inLostPeriod), p.count(promised, jobIsLost, outside), p.count(promised, lost, outside))
	write("- %s customers left after a failed request, and %s of them had a charge without an order. Outside the lost period, %d of those were not reported.",
		commas(p.count(promised, hasLeft)), commas(p.count(promised, lacksOrder)), p.count(promised, p.isUnreported))
	write("- Mails with an unknown outcome, which wait for a person: %s. Mails that the restore doubled: %d.",
		commas(p.count(promised, mailIsUnknown)), p.count(promised, mailedTwice, p.inLostPeriod))
	write("- At the provider with neither, %s of %s further payments needed a person, and the restore doubled %d.\n",
		commas(p.count(neither, needsPerson)), commas(p.count(neither)), p.count(neither, chargedTwice, p.inLostPeriod))
	write("The payments took %.0f s, with `-payments %d -rate %d -seed %d` and %s.\nThe machine's %d cores were %.0f %% busy during the faults.\n",
		p.took.Seconds(), p.o.payments, p.o.rate, p.o.seed, build, runtime.NumCPU(), 100*p.busy)
	write("### Charges\n\nThis table covers the whole run, including the restore.\n\n%s", routeTable(func(route) bool { return true },
		p.counted("Payments"), p.counted("Charged twice", chargedTwice), p.counted("Lost", lost),
		p.counted("Booked wrongly", misbooked), p.counted("Need a person", needsPerson),
		p.counted("Saved by the provider", func(_ int, it *payment) bool { return it.ignored+it.found > 0 }),
		latency("Median", 50), latency("99th percentile", 99)))
	write("Customers who clicked again during the run: %s. Writes of stale workers that PostgreSQL refused: %s.\n",
		commas(int(p.clicks.Load())), commas(p.staleWrites()))
	write("### Stock and mails\n\nThis table leaves out the lost period.\n\n%s", routeTable(func(r route) bool { return r.entry == viaCheckout },
		p.counted("Paid", outside, charged), stock(p.stockBefore), p.counted("Mailed twice", outside, mailedTwice),
		p.counted("Mail lost", outside, mailIsLost), p.counted("Mail unknown", outside, mailIsUnknown)))
	write("### The lost period\n\nThese payments were open in the last %.1f s before the members were destroyed. By then, %s records existed only in\nthe record store.\n\n%s",
		lostTime, commas(p.storedRecords), routeTable(func(r route) bool { return r.entry != viaNothing },
			p.counted("Payments", p.inLostPeriod), p.counted("Accepted jobs lost", p.inLostPeriod, jobIsLost),
			p.counted("Charged twice", p.inLostPeriod, chargedTwice), p.counted("Booked wrongly", p.inLostPeriod, misbooked), stock(p.stockAfter),
			p.counted("Mailed twice", p.inLostPeriod, mailedTwice), p.counted("Mail unknown", p.inLostPeriod, mailIsUnknown)))
	return text.String()
}

// latencies returns the sorted times to a receipt of the payments that began in a period.
func (p *paymentsRun) latencies(from, to time.Duration, includes filter) (sorted []time.Duration) {
	position := func(at time.Duration) int {
		return sort.Search(len(p.payments), func(i int) bool { return p.payments[i].began >= at })
	}
	for id, end := position(from), position(to); id < end; id++ {
		if it := &p.payments[id]; includes(id, it) && !hasLeft(id, it) {
			sorted = append(sorted, it.ended-it.began)
		}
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
func byName(periods []period) (names []string, groups map[string][]period) {
	groups = map[string][]period{}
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
	const left, width, base, columns = 320.0, 425.0, 190.0, 85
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
		sorted := p.latencies(from, p.took*(i+1)/columns, promised)
		slowest, median := height(percentile(sorted, 100)), height(percentile(sorted, 50))
		bar(x(from), base-slowest, 4, slowest, "peer")
		bar(x(from), base-median, 4, median, "ours")
	}
	for i := range time.Duration(5) {
		label(x(p.took*i/5), base+16, "start", "quiet", fmt.Sprintf("%.0f s", (p.took*i/5).Seconds()))
	}
	y := base + 26
	names, groups := byName(slices.Concat(p.memberFaults, slices.SortedFunc(slices.Values(p.appFaults), func(a, b period) int { return cmp.Compare(a.name, b.name) })))
	for _, name := range names {
		label(left-8, y+10, "end", "", fmt.Sprintf("%s (%d)", name, len(groups[name])))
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
	log, _ := os.ReadFile(p.logPath("shop-db"))
	return strings.Count(string(log), "ERROR:  token ")
}

func (p *paymentsRun) writeReport() error {
	size, result := p.headline()
	line := fmt.Sprintf("[%s](docs/internals/payments.md): %s, with a payment provider that accepts idempotency keys or lookups.", size, result)
	return cmp.Or(
		replaceIn(filepath.Join(p.o.report, "docs/internals/payments.md"), `(?s)<!-- report -->.*<!-- end -->`, "<!-- report -->\n\n"+p.results()+"<!-- end -->"),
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
