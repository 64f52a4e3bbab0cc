"""Draws the charts of docs/operating/performance.md from the benchmark output in docs/operating/performance.

A chart is a list of comparisons: a title, a unit, and each server's result. The same numbers become
the chart's alternative text in the page. The table of jobs comes from here too.

A bar is the median of its rounds, and a line shows their range.
A peer whose range overlaps Tenure's is marked as about equal.
"""

import collections
import html
import pathlib
import re
import statistics

DOCS = pathlib.Path(__file__).resolve().parents[1] / "docs/operating"
STYLE = (
    "svg{--paper:#f6f7f9;--ours:#2f5fd0;--peer:#9aa3b0;--quiet:#59616e;--ink:#1b1f27;fill:var(--ink)}"
    "@media(prefers-color-scheme:dark){"
    "svg{--paper:#272a35;--ours:#92b4ff;--peer:#6b7482;--quiet:#a0a8b5;--ink:#e6e8ec}}"
    ".paper{fill:var(--paper)}.ours{fill:var(--ours)}.peer{fill:var(--peer)}.quiet{fill:var(--quiet)}"
    ".range{stroke:var(--ink)}"
)
# Where the bars begin, and the length of the longest, in pixels.
BAR_LEFT, BAR_WIDTH = 102, 190
RATE, PER_CPU = "per second; more is better", "per second of server CPU time; more is better"
CPU, TIME, MEMORY = "µs of server CPU time; less is better", "ms; less is better", "MiB; less is better"
KILLED, FROZEN = "Leader killed, to the next write", "Leader frozen, to the next write"
QUEUES = {"Go": ["River"], "Node": ["BullMQ", "BullMQ without fsync", "Graphile Worker"], "Python": ["Dramatiq"]}
THREE_MEMBERS = "100 slots on three members"
JOB_WORKS = [
    "single enqueues",
    "bulk enqueues",
    "1 slot",
    "10 slots",
    "100 slots",
    "100 slots, 20 ms handlers",
    THREE_MEMBERS,
    "time to start",
]
STEP_WORKS = ["three steps, 50 slots", "three steps, 1 slot"]
# The columns of a round in jobs.txt and steps.txt, after its labels.
JOBS_PER_SECOND, JOBS_PER_CPU_SECOND, DELAY_MS, SECONDS = 0, 3, 4, 5
JOB_ROUNDS, CHARTED_SECONDS = 3, 10

# `rounds` has the value of each round, or only the lowest and the highest.
# It is empty for a single run.
Bar = collections.namedtuple("Bar", "server value rounds", defaults=[()])


def rows(file, *labels):
    """The further cells of each table row that begins with these labels."""
    lines = (DOCS / f"performance/{file}.txt").read_text().splitlines()
    table = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]
    return [cells[len(labels) :] for cells in table if tuple(cells[: len(labels)]) == labels]


def numbers(cell):
    return [float(it) for it in re.findall(r"\d[\d.]*", cell.replace(",", ""))]


def values(column, file, *labels):
    """The first number in one column of those rows, which have one round each."""
    found = [numbers(cells[column])[0] for cells in rows(file, *labels)]
    if not found:
        raise SystemExit(f"docs/operating/performance/{file}.txt has no row {labels}")
    return found


def number(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def bar(server, rounds):
    return Bar(server, statistics.median(rounds), rounds if len(rounds) > 1 else ())


def ranges_overlap(ours, theirs):
    if not (ours.rounds and theirs.rounds):
        return False
    return min(ours.rounds) <= max(theirs.rounds) and min(theirs.rounds) <= max(ours.rounds)


def etcd(*labels):
    return [bar(server, values(column, *labels)) for column, server in enumerate(["Tenure", "etcd"])]


def failover(fault):
    labels = [f"{fault} of the leader: {it}" for it in ("median of 9", "shortest", "longest")]
    return [
        Bar(median.server, median.value, [shortest.value, longest.value])
        for median, shortest, longest in zip(*(etcd("failover", it) for it in labels), strict=False)
    ]


def beside(peer, label):
    return [bar("Tenure", values(1, peer.lower(), label)), bar(peer, values(0, peer.lower(), label))]


def peers(work):
    """The floor cannot make a caller wait, so it has no row for a shared lock."""
    servers = ["Tenure", "PostgreSQL", "Redis", "floor"][: 3 if "waiters" in work else 4]
    return [bar(it, values(3, "speed", "[speed/peers]", work, it)) for it in servers]


def dbos(*labels):
    """Each cell has a count, or a median and its range."""
    [cells] = rows("dbos", *labels)
    results = map(numbers, cells)
    return [Bar(server, value, ends) for server, (value, *ends) in zip(["Tenure", "DBOS"], results, strict=False)]


def size(label):
    return [bar(it, values(3, "scale", label, it)) for it in ("Tenure", "Redis")]


def client(language, callers):
    labels = "speed", "[speed/clients]", language, callers, "lock"
    return [bar("Tenure", values(0, *labels)), bar("Redis", values(1, *labels))]


def gate(work, column):
    proxies = {"Tenure": "tenure gate", "nginx": "nginx", "nginx, new": "nginx, new connections"}
    if "key" not in work:
        del proxies["nginx, new"]
    return [bar(name, values(column, "speed", "[speed/gate]", work, it)) for name, it in proxies.items()]


def job_rounds(work, language, system, column):
    file = "steps" if work in STEP_WORKS else "jobs"
    return [values(column, file, f"round {it}", work, language, system)[0] for it in range(1, JOB_ROUNDS + 1)]


def job_bar(name, work, language, system, column):
    if min(job_rounds(work, language, system, SECONDS)) < CHARTED_SECONDS:
        raise SystemExit(f"a round of '{work}' for {system} in {language} lasted less than {CHARTED_SECONDS} s")
    return bar(name, job_rounds(work, language, system, column))


def steps(work, language, column):
    systems = {"Tenure": "Tenure", "Tenure async": "Tenure with asyncio", "Restate": "Restate", "DBOS": "DBOS"}
    if language != "Python":
        del systems["Tenure async"]
    return [job_bar(name, work, language, it, column) for name, it in systems.items()]


def workers(language, column):
    """A chart only has the peers that keep each confirmed job, as Tenure does."""
    systems = ["Tenure", *(it for it in QUEUES[language] if "without fsync" not in it)]
    return [job_bar(it.split()[0], "100 slots", language, it, column) for it in systems]


def jobs_cell(work, language, peer):
    """Tenure's speed as a multiple of a peer's."""
    label = f"{peer}, not replicated" if work == THREE_MEMBERS else peer
    [[*_, speed_ratio, _]] = rows("jobs", work, language, label)
    ratio = numbers(speed_ratio)[0]
    column = DELAY_MS if work == "time to start" else JOBS_PER_SECOND

    text = f"{ratio:.2f}" if ratio < 10 else f"{ratio:.0f}"
    ours, theirs = (bar(it, job_rounds(work, language, it, column)) for it in ("Tenure", peer))
    return f"≈&nbsp;{text}" if ranges_overlap(ours, theirs) else text


def jobs_table():
    columns = [(language, peer) for language, peers in QUEUES.items() for peer in peers]
    lines = [["Speed", *(f"{peer} ({language})" for language, peer in columns)], ["---"] * (len(columns) + 1)]
    lines += [[work, *(jobs_cell(work, *it) for it in columns)] for work in JOB_WORKS]
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def charts():
    jobs_per_cpu = "jobs per CPU second of worker and server; more is better"
    jobs_per_second = "jobs per second; more is better"
    yield (
        "steps",
        [
            (f"{language}: a key and {work}", unit, steps(work, language, column))
            for unit, column in [(jobs_per_second, JOBS_PER_SECOND), (jobs_per_cpu, JOBS_PER_CPU_SECOND)]
            for work in STEP_WORKS
            for language in ("Node", "Python")
        ],
    )
    yield (
        "jobs",
        [
            *((f"{it}: a worker with 100 slots", jobs_per_second, workers(it, JOBS_PER_SECOND)) for it in QUEUES),
            *((f"{it}: the same, by CPU time", jobs_per_cpu, workers(it, JOBS_PER_CPU_SECOND)) for it in QUEUES),
        ],
    )
    yield (
        "etcd",
        [
            ("Puts, 64 clients", PER_CPU, etcd("speed", "[speed/member]", "put 256 B, 64 clients")),
            ("Linearizable gets, 64 clients", PER_CPU, etcd("speed", "[speed/member]", "linearizable get, 64 clients")),
            ("Lock and release, one client", RATE, etcd("speed", "[speed/member]", "lock acquire + release, 1 client")),
            ("Handoffs of one lock, 64 waiters", RATE, etcd("speed", "[speed/member]", "one lock, 64 contenders")),
            ("Memory with a million keys", MEMORY, etcd("etcd", "a million keys of 256 B: resident memory")),
            (
                "Empty member: start to first write",
                TIME,
                etcd("speed", "[speed/member]", "empty: start to first write"),
            ),
            ("Three members: puts, 64 clients", PER_CPU, etcd("speed", "[speed/cluster]", "put 256 B, 64 clients")),
        ],
    )
    yield "failover", [(KILLED, TIME, failover("kill -9")), (FROZEN, TIME, failover("SIGSTOP"))]
    yield (
        "zookeeper",
        [
            ("A write, 64 clients", CPU, beside("ZooKeeper", "set, 256 bytes, 64 clients")),
            ("A read, 64 clients", CPU, beside("ZooKeeper", "getData, 64 clients")),
            ("Memory with a million znodes", MEMORY, beside("ZooKeeper", "memory with 1,000,000 nodes of 256 bytes")),
            (KILLED, TIME, beside("ZooKeeper", "kill -9 of the leader to the next write")),
        ],
    )
    yield (
        "consul",
        [
            ("A write, 64 clients", CPU, beside("Consul", "put, 256 bytes, 64 clients: server CPU each")),
            ("A read, 64 clients", CPU, beside("Consul", "get: server CPU each")),
            (
                "Memory for a blocking query",
                "KB; less is better",
                beside("Consul", "10000 readers of their own keys: memory each"),
            ),
        ],
    )
    yield (
        "peers",
        [
            ("once, 64 callers", CPU, peers("once, 64 callers")),
            ("A job, 64 callers", CPU, peers("job, 64 callers")),
            ("An own lock, 64 callers", CPU, peers("own lock, 64 callers")),
            ("One lock, 64 waiters", CPU, peers("one lock, 64 waiters")),
            ("once, one caller", CPU, peers("once, 1 caller")),
            ("A job, one caller", CPU, peers("job, 1 caller")),
            ("An own lock, one caller", CPU, peers("own lock, 1 caller")),
            ("Memory for a queued job", "bytes; less is better", size("queued jobs of 256 B")),
            ("Memory for an idempotency key", "bytes; less is better", size("completed idempotency records of 256 B")),
        ],
    )
    per_cpu, seconds = "per CPU second of all processes; more is better", "s; less is better"
    per_second = "checkouts per second; more is better"
    yield (
        "dbos",
        [
            ("Checkouts, one customer", per_cpu, dbos("1 customer", "checkouts per CPU second")),
            ("Checkouts, 8 customers", per_cpu, dbos("8 customers", "checkouts per CPU second")),
            ("Throughput, one customer", per_second, dbos("1 customer", "checkouts per second")),
            ("Throughput, 8 customers", per_second, dbos("8 customers", "checkouts per second")),
            ("One customer: median latency", TIME, dbos("1 customer", "median ms to the result")),
            ("8 customers: median latency", TIME, dbos("8 customers", "median ms to the result")),
            ("Application restarted, to the order's mail", seconds, dbos("application killed", "seconds to the mail")),
            ("Server killed, to the order's mail", seconds, dbos("server killed", "seconds to the mail")),
        ],
    )
    yield (
        "dbos-kills",
        [
            (f"{code.capitalize()}: {count}", "in 40 kills; less is better", dbos(f"40 kills, {code}", count))
            for code, count in [
                ("unchanged", "double charges with keys"),
                ("unchanged", "double charges without keys"),
                ("unchanged", "double mails"),
                ("unchanged", "mails left for a person"),
                ("at most once", "double charges without keys"),
                ("at most once", "payments left for a person"),
                ("at most once", "double mails"),
                ("at most once", "mails left for a person"),
            ]
        ],
    )
    yield (
        "clients",
        [
            (f"{language}: lock and release, {callers}", RATE, client(language, callers.split()[0]))
            for callers in ("1 caller", "32 callers")
            for language in ("Python", "Node", "Go")
        ],
    )
    yield (
        "gate",
        [
            ("GET, 64 clients", RATE, gate("GET, 64 clients", 0)),
            ("POST without a key, 64 clients", RATE, gate("POST, 64 clients", 0)),
            ("POST with a key, 64 clients", RATE, gate("POST with a key, 64 clients", 0)),
            ("POST with a key, one client: median latency", TIME, gate("POST with a key, 1 client", 1)),
        ],
    )


def range_line(left, right, y):
    """A line across a bar, with a tick at each end."""
    return f'<path d="M{left} {y + 4}v7m0 -3.5H{right}m0 -3.5v7" class="range"/>'


def verdict(it, bars, mark):
    """What follows a bar's number. The first bar is Tenure's."""
    is_peer = not it.server.startswith("Tenure")
    return mark if is_peer and ranges_overlap(bars[0], it) else ""


def svg(comparisons):
    """A chart that is narrow enough for a phone. Each comparison has its own scale, from zero."""
    lines, y = [], 0
    for title, unit, bars in comparisons:
        lines.append(f'<text x="14" y="{y + 26}" font-weight="600">{html.escape(title)}</text>')
        lines.append(f'<text x="14" y="{y + 42}" font-size="11.5" class="quiet">{unit}</text>')
        y += 50

        largest = max(value for it in bars for value in [it.value, *it.rounds]) or 1
        for it in bars:
            width, *round_widths = [max(1, round(BAR_WIDTH * value / largest)) for value in [it.value, *it.rounds]]
            kind = "ours" if it.server.startswith("Tenure") else "peer"
            label_x = BAR_LEFT + max([width, *round_widths]) + 6
            lines.append(
                f'<text x="14" y="{y + 12}">{it.server}</text>'
                f'<rect x="{BAR_LEFT}" y="{y}" width="{width}" height="15" rx="2" class="{kind}"/>'
                f'<text x="{label_x}" y="{y + 12}">{number(it.value)}{verdict(it, bars, " ≈")}</text>'
            )
            if it.rounds:
                lines.append(range_line(BAR_LEFT + min(round_widths), BAR_LEFT + max(round_widths), y))
            y += 19

    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="380" height="{y + 12}" viewBox="0 0 380 {y + 12}"'
        f' font-family="system-ui, sans-serif" font-size="12.5">\n<style>{STYLE}</style>\n'
        '<rect class="paper" width="100%" height="100%" rx="10"/>\n' + "\n".join(lines) + "\n</svg>\n"
    )


def bar_text(it, bars):
    spread = f" ({number(min(it.rounds))} to {number(max(it.rounds))})" if it.rounds else ""
    return f"{it.server} {number(it.value)}{spread}{verdict(it, bars, ' about equal')}"


def description(title, unit, bars):
    return f"{title} ({unit}): " + ", ".join(bar_text(it, bars) for it in bars) + "."


def replace_once(pattern, replacement, page):
    page, count = re.subn(pattern, replacement, page)
    assert count == 1, f"expected one match of {pattern}, found {count}"
    return page


def with_description(page, file, comparisons):
    text = "\n".join(description(*it) for it in comparisons)
    return replace_once(rf"!\[[^]]*\]\({file}\)", f"![{text}]({file})", page)


def files():
    """Yields the path of each file, relative to `docs`, and its text."""
    page = (DOCS / "performance.md").read_text()
    page = replace_once(r"\| Speed \|.*\n(\|.*\n)*", jobs_table(), page)

    for name, comparisons in charts():
        # Two pictures fit side by side on a wide screen, and wrap on a phone.
        middle = (len(comparisons) + 1) // 2
        for at, half in enumerate([comparisons[:middle], comparisons[middle:]], 1):
            file = f"performance/{name}-{at}.svg"
            page = with_description(page, file, half)
            yield f"operating/{file}", svg(half)

    yield "operating/performance.md", page
