"""Renders the results of `script/benchmark`. Usage: performance-page.py RESULTS DOCS"""

import json
import sys
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

RESULTS, DOCS = map(Path, sys.argv[1:])
README_REPLICAS = 100_000


def load(step):
    return json.loads((RESULTS / f"{step}.json").read_text())


class Figures:
    """The measurements of one step, selected by a glob of their names."""

    def __init__(self, step):
        self.step = step
        self.rows = load(step)["measurements"]

    def pairs(self, name):
        rows = [row for row in self.rows if fnmatchcase(row["name"], name)]
        if not rows:
            sys.exit(f"{RESULTS}/{self.step}.json has no measurement named {name!r}")
        return [(r["on"], r["off"]) if "on" in r else (r["trued"], r["stock"]) for r in rows]

    def pair(self, name):
        (pair,) = self.pairs(name)
        return pair

    def value(self, name):
        return self.pair(name)[0]

    def text(self, name):
        return number(self.value(name))

    def largest(self, name):
        return number(max(value for value, _ in self.pairs(name)))

    def between(self, name, *variants):
        return tuple(self.value(name.format(variant)) for variant in variants)


class Comparison(NamedTuple):
    """Each pair holds the measured value, then its baseline."""

    label: str
    values: tuple
    cpu_ms: tuple = None
    unit: str = " ms"

    def speed(self):
        measured, baseline = self.values
        return measured / baseline if self.unit == "/s" else baseline / measured

    def efficiency(self):
        return self.cpu_ms and self.cpu_ms[1] / self.cpu_ms[0]


def number(value):
    return f"{value:,.0f}" if value >= 10 else f"{value:.1f}"


def ratio(value):
    return f"**{value:.2f}×**" if round(value, 2) < 1 else f"{value:.2f}×"


def table(header, rows):
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def comparison_table(title, comparisons):
    def cells(row):
        speed = f"{ratio(row.speed())} ({'; '.join(map(number, row.values))}{row.unit})"
        cpu = row.cpu_ms and f"{ratio(row.efficiency())} ({'; '.join(map(number, row.cpu_ms))} ms)"
        return [row.label, speed, cpu or ""]

    return table([title, "Speed", "CPU efficiency"], map(cells, comparisons))


def chart(rows):
    bottom = 58 + 26 * len(rows)
    largest = max(1, *(max(row.speed(), row.efficiency() or 0) for row in rows))
    scale = 220 / largest
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="800" viewBox="0 0 800 {bottom + 28}" '
        'font-family="sans-serif" font-size="13" fill="#1f2328">',
        '<rect width="100%" height="100%" fill="white"/>',
    ]

    def text(x, y, content, anchor="start"):
        parts.append(f'<text x="{x:.0f}" y="{y}" text-anchor="{anchor}">{content}</text>')

    text(400, 22, "trued with three replicas, relative to stock git. Higher is better.", "middle")
    for index, row in enumerate(rows):
        text(210, 74 + 26 * index, row.label, "end")
    panels = [(220, "Speed", Comparison.speed), (515, "CPU efficiency", Comparison.efficiency)]
    for left, title, measure in panels:
        text(left, 50, title)
        for index, value in enumerate(map(measure, rows)):
            if value is None:
                continue
            top = 60 + 26 * index
            colour = "#d9730d" if round(value, 2) < 1 else "#4c8fd6"
            size = f'width="{value * scale:.0f}" height="18"'
            parts.append(f'<rect x="{left}" y="{top}" {size} fill="{colour}"/>')
            text(left + max(value, 1) * scale + 6, top + 14, f"{value:.2f}×")
        parts.append(f'<path d="M{left + scale:.0f} 56V{bottom}" stroke="#1f2328"/>')
        text(left + scale, bottom + 16, "stock git = 1", "middle")
    return "\n".join([*parts, "</svg>\n"])


def goals_table():
    def measured(millions):
        costs = load(f"goals-{millions}")
        total = costs["total"]
        return [total["cpu_ms"], total["database_cpu_ms"], costs["background_scan"]["cpu_ms"]]

    one = measured(1)
    five = measured(5)
    rows = {"1 million": one, "5 million": five}
    if (RESULTS / "goals-38.json").exists():
        rows["38 million"] = measured(38)
    else:
        growth = [max(b - a, 0) for a, b in zip(one, five)]
        # Extrapolation magnifies noise, which must not make a part larger than the whole round.
        growth[0] = max(growth)
        line = [ms + step * (38 - 5) / (5 - 1) for ms, step in zip(five, growth)]
        rows["38 million, *extrapolated* linearly"] = line
    return table(
        ["Repositories", "CPU seconds per round", "PostgreSQL's part", "The scan's part"],
        ([size, *(f"{ms / 1000:.2f}" for ms in times)] for size, times in rows.items()),
    )


def healing_section():
    def row(label, scenario, unit, traffic):
        def figure(name):
            return small.text(f"{scenario}: {name}")

        def clients(name):
            return f"{figure(f'{name} of {traffic}')} ({figure(f'{name} of {traffic} when idle')})"

        rate = f"{figure(f'{unit} beside {traffic}')} ({figure(f'{unit} alone')}) {unit}"
        return [label, traffic.capitalize(), rate, clients("pushes/s"), clients("p95 ms")]

    rows = [
        row("Loss", "loss", "copies/s", "light traffic"),
        row("Loss", "loss", "copies/s", "saturating traffic"),
        row("Loss, 200 MiB each", "large", "MiB/s", "saturating traffic"),
        row("Evacuation", "evacuation", "copies/s", "light traffic"),
        row("Evacuation", "evacuation", "copies/s", "one busy client"),
    ]
    large, mirror = small.pair("large: MiB/s alone")
    return f"""\
## Healing

One spare fileserver replaces another. A third of the small replicas are forks, which cost more.
Light traffic is two pushes a second, and saturating traffic is 16 writers. Parentheses hold the
figure without clients, or without healing.

{table(["Replacement", "Beside", "Rate", "Pushes/s", "Their p95, ms"], rows)}

A small copy costs {small.text("loss: server CPU*")} ms of CPU time in trued and \
{small.text("loss: database CPU*")} ms in PostgreSQL. Large repositories are
copied at {ratio(large / mirror)} the speed of `git clone --mirror` ({number(mirror)} MiB/s). \
Their data is incompressible."""


def dispatch_cost(step):
    few, many = load(step)["dispatch"]
    medians = f"{number(few['median_ms'])} to {number(many['median_ms'])} ms"
    return f"{medians} (p99 {number(many['p99_ms'])} ms)"


machine = load("machine")
content = Figures("content")
pushes = Figures("pushes")
reads = Figures("reads")
small = Figures("small-repositories")
forks = Figures("forks")
herd = Figures("herd")
routing = Figures("routing")
loss = load("re-replication")
if not loss["attempts"]:
    sys.exit(f"{RESULTS}/re-replication.json has no repairs. Delete it to repeat the step")
repair_cpu = {name: ms / loss["attempts"] for name, ms in loss["cpu_by_process"].items()}


def git_operation(label, scenario, unit=" ms"):
    values = pushes.pair(f"{scenario}: *" + ("pushes/s" if unit == "/s" else "median ms"))
    return Comparison(label, values, pushes.pair(f"{scenario}: server CPU*"), unit)


def git_read(label: str, name: str) -> Comparison:
    return Comparison(label, reads.pair(f"{name}: median*"), reads.pair(f"{name}: server CPU*"))


def jobs_table() -> str:
    """Every feature with each repository, the least efficient first."""
    rows: list[Comparison] = []
    for suffix, size in [("", "small"), ("-large", "large")]:
        if not (RESULTS / f"jobs{suffix}.json").exists():
            continue
        for job in load(f"jobs{suffix}")["jobs"]:
            label = f"{job['name']}, {size}, vs `{job['baseline']}`"
            times, cpu = (job["ms"], job["stock_ms"]), (job["cpu_ms"], job["stock_cpu_ms"])
            rows.append(Comparison(label, times, cpu))
        figures = Figures(f"reads{suffix}")
        for name in ["clone", "blobless clone", "fetch", "lazy blob", "first depth 1", "depth 1"]:
            label = f"{name}, {size}, vs `git upload-pack`"
            times, cpu = figures.pair(f"{name}: median*"), figures.pair(f"{name}: server CPU*")
            rows.append(Comparison(label, times, cpu))
    return comparison_table("Job, repository, baseline", sorted(rows, key=Comparison.efficiency))


def large_repository() -> str:
    if not (RESULTS / "repository.json").exists():
        return ""
    large = load("repository")
    size = f"{large['commits']:,} commits in {number(large['bytes'] / 2**20)} MiB"
    return f"The large one is `{large['name']}`, with {size}.\n"


def capacity_on_postgres(scenario):
    trued, stock = Figures("pushes-postgres").pair(f"{scenario}: *pushes/s")
    return f"{number(trued)} pushes a second ({ratio(trued / stock)})"


def file_read(label, name):
    return Comparison(label, content.pair(f"{name}, median*"), content.pair(f"{name}, server CPU*"))


def feature(label, figures, name, *variants):
    latency = figures.between(f"{name}, median ms", *variants)
    return Comparison(label, latency, figures.between(f"{name}, server CPU ms", *variants))


against_stock = [
    git_operation("Small push", "latency"),
    git_operation("16 writers, one repository", "writers", "/s"),
    git_operation("16 writers, 16 repositories", "spread", "/s"),
    git_operation("Capacity, one repository", "sustained", "/s"),
    git_operation("Capacity, 64 repositories", "sustained-spread", "/s"),
    git_read("Small fetch", "fetch"),
    git_read("Uncached clone", "clone"),
    git_read("Blobless clone", "blobless clone"),
    git_read("Lazy blob", "lazy blob"),
    git_read("First depth-1 clone", "first depth 1"),
    git_read("Later depth-1 clones", "depth 1"),
    Comparison("Uncached clone over SSH", routing.pair("clone: *")),
    file_read("Cached file read", "read: cached"),
    file_read("Uncached file read", "read: uncached"),
    Comparison(
        "Copying small replicas",
        small.pair("loss: copies/s alone"),
        small.pair("loss: server CPU*"),
        "/s",
    ),
]
features = [
    feature("API commit vs push", content, "commit: {}", "API", "git push"),
    feature("Push with 100 branch rules vs none", content, "rules: push {}", "with 100", "without"),
    feature("Clone of a fork vs its parent", forks, "small: clone of {}", "a fork", "the parent"),
    feature("The same with 32 MiB added", forks, "large: clone of {}", "a fork", "the parent"),
]
traffic = [
    [label, f"{ratio(off / on)} ({number(on)}; {number(off)} ms)"]
    for label, (on, off) in {
        "CPU time of 200 identical shallow fetches": herd.pair("herd: server CPU*"),
        "CPU time of an uncacheable shallow fetch": herd.pair("miss: *depth-1*"),
        "CPU time of an uncacheable clone": herd.pair("miss: *full clone*"),
        "Duration of 100 uncacheable fetches at once": herd.pair("isolation: 100 heavy*"),
        "Another user's p95 meanwhile": herd.pair("isolation: light p95 under load*"),
    }.items()
]
lookups_with_map, lookups_without = routing.pair("map: SQL lookups*")
option = " LARGE=1" if (RESULTS / "goals-38.json").exists() else ""

page = f"""\
# Performance

`script/benchmark{option}` generated this page from a release build of commit `{RESULTS.name}`.

All clients and servers shared {machine["cores"]} cores ({machine["processor"]}),
{machine["memory_mib"] / 1024:.0f} GiB of memory and one {machine["file_system"]} disk, \
with git {machine["git"]} and `fsync` on.
Small repositories and large fleets used PostgreSQL {machine["postgres"]}, and the rest SQLite.
Each benchmark ran once, so small differences may be noise.

A higher ratio is always better, and **bold** ones are below 1. Parentheses hold the measurement, then
its baseline. Latencies are medians. CPU time covers the servers, including git.

## Compared with stock git

![Chart of the following table](../images/performance.svg)

{comparison_table("Three replicas vs one repository", against_stock)}

The baseline is `git http-backend`, or `sshd` for SSH. File reads through the content API are compared
with a local `git cat-file`, and copies with `git clone --mirror`. The CPU time of copies excludes
PostgreSQL. Each push has three objects. Clones and fetches read trued's own history, each just after
a push, and the stock server has a bitmap and a commit-graph.

Git clients use most of the cores, so *capacity* is measured with 64 writers that send prepared
requests for 30 s, each to its own branch. With PostgreSQL on the same cores, one repository takes
{capacity_on_postgres("sustained")}, and 64 take {capacity_on_postgres("sustained-spread")}.

## Every feature, the worst first

The small repository is trued's own history.
{large_repository()}\
No response comes from a cache, and the stock server
runs `fsck` on pushes. A write stores and syncs three copies and a scrub reads three, while each
baseline handles one. Healing also encrypts and verifies what `cp` only copies.

{jobs_table()}

## Commits, branch rules and forks

{comparison_table("Within trued", features)}

The first fork of trued's history takes {number(forks.value("small: cold*") / 1000)} s, \
and later ones take {forks.text("small: warm fork, median*")} ms. Forks with large side
branches clone more slowly than these.

## Fetch cache and admission control

These fetches read an early part of trued's history.

{table(["Measurement", "Both on vs both off"], traffic)}

On an idle fleet, that user's p95 is {herd.text("isolation: light p95 when idle*")} ms. \
Serving 500 identical clones at once adds
{herd.largest("memory: growth of router*")} MiB of memory to the router, \
and {herd.largest("memory: growth of agent*")} MiB to an agent.

## Routing

With the preferred agent frozen, the slowest ref listing takes {routing.text("hedge: max*")} ms. \
The routing map reduces
{lookups_without:,.0f} SQL lookups to {lookups_with_map:,.0f}. \
Pushing and cloning 128 MiB over SSH adds {routing.largest("memory: *")} MiB to the router.

## Many small repositories

Three agents hold 6,000 replicas each, and are ready {small.text("time to ready*")} s after a cold \
start. A replica takes
{small.text("inodes per*")} inodes and {number(small.value("disk bytes*") / 1024)} KiB of disk, \
and {number(small.value("idle agent: memory*"))} bytes of an idle agent's memory.
The API creates {small.text("creations/s, 16*")} repositories a second, 16 at a time.

{healing_section()}

## Large fleets

These fleets are synthetic, so no Git data moves. A round evaluates every built-in goal and one batch
of the background scan, with 300 fileservers and a warm cache.

{goals_table()}

When a million repositories lose one of 16 fileservers, re-replication starts \
{number(loss["first_repair_s"])} s after a goal
detects the loss. All {sum(row["opened"] for row in loss["evaluations"]):,} findings are open after \
{number(loss["backlog_s"])} s. The first {loss["attempts"]:,} repairs run at
{number(loss["attempts_per_s"])} a second. \
Each costs {number(repair_cpu["controller"] + repair_cpu["worker"])} ms of CPU time in trued and \
{number(repair_cpu["database"])} ms in PostgreSQL.

Between 1,000 and 350,000 open findings, a dispatch round goes from {dispatch_cost("dispatch")} on
PostgreSQL, and from {dispatch_cost("dispatch-sqlite")} on SQLite.

## Capacity

A repository with three replicas uses {number(load("goals-5-bytes") / 5e6)} bytes in PostgreSQL. \
The expected scaling limit is the
single database that every push writes to.
"""


def update_readme():
    """Replaces the lines between the README's two markers."""
    columns = {
        "Small push": "Small push",
        "Pushes a second, one repository": "Capacity, one repository",
        "The same, 64 repositories": "Capacity, 64 repositories",
        "Small fetch": "Small fetch",
        "Uncached clone": "Uncached clone",
    }
    rows = {row.label: row for row in against_stock}

    def cell(row):
        rate = f" ({number(row.values[0])})" if row.unit == "/s" else ""
        return f"{row.speed():.2f}×{rate}"

    def minutes(traffic):
        return number(README_REPLICAS / small.value(f"loss: copies/s beside {traffic}") / 60)

    def goal_round(millions):
        return number(load(f"goals-{millions}")["total"]["cpu_ms"] / 1000)

    text = f"""\
At the measured rates, replacing a fileserver with {README_REPLICAS:,} small replicas takes \
{minutes("light traffic")} minutes under
light traffic, and {minutes("saturating traffic")} while pushes saturate the machine. \
A round of all goals takes {goal_round(5)} s of CPU
time with five million synthetic repositories.

[Speed](docs/explanation/performance.md) of three durable replicas on SQLite, relative to one
stock `git http-backend` on the same {machine["cores"]} cores. Higher is better:

{table(list(columns), [[cell(rows[label]) for label in columns.values()]])}
"""
    readme = DOCS.parent / "README.md"
    before, start, rest = readme.read_text("utf-8").partition("<!-- script/benchmark -->\n")
    _, end, after = rest.partition("\n<!-- /script/benchmark -->")
    if not end:
        sys.exit(f"{readme} lacks the markers around its figures")
    readme.write_text(before + start + text + end + after, encoding="utf-8")


update_readme()
(DOCS / "images/performance.svg").write_text(chart(against_stock), encoding="utf-8")
(DOCS / "explanation/performance.md").write_text(page, encoding="utf-8")
