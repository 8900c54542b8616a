"""Turns the reports of one run into the tables and charts of docs/performance.md and the README.

A table replaces the text between the comments `<!-- NAME -->` and `<!-- end -->`.
"""

import dataclasses
import re
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import sick_chart

Row = Sequence[str]

PERFORMANCE = Path("docs/performance.md")
SERVERS = ["detcd", "etcd"]
CLUSTERS = ["ddd", "eee"]
# Each figure's label, and the part and the first cells of its row in the reports.
SCENARIOS = {
    "Puts per second, three members, 1,000 clients": ("requests", "cluster put many", "puts/s"),
    "p99 of those puts, ms": ("requests", "cluster put many", "p99 ms"),
    "Put p50, three members, one client, ms": ("requests", "cluster put one", "p50 ms"),
    "Failover after `kill -9` of the leader, ms": ("maintenance", "cluster failover", "kill to next put, median ms"),
    "Put p99 before a defragmentation, ms": ("maintenance", "during defragmentation", "put p99 ms, before"),
    "Put p99 during a defragmentation, ms": ("maintenance", "during defragmentation", "put p99 ms, during"),
    "Duration of that defragmentation, s": ("maintenance", "during defragmentation", "background operation, s"),
    "Put p99 during a snapshot download, ms": ("maintenance", "during snapshot", "put p99 ms, during"),
    "Duration of that download, s": ("maintenance", "during snapshot", "background operation, s"),
    "Anonymous memory with {dataset} keys, MB": ("maintenance", "store", "anonymous memory MB, after the puts"),
    "Data directory with those keys, MB": ("maintenance", "store", "disk MB, store and log"),
    "Restart after a graceful shutdown, s": ("maintenance", "store", "start to `/readyz`, s"),
    "CPU per lease renewal, µs": ("requests", "lease keep-alive", "CPU µs/keep-alive"),
    "Relative CPU per put with an audit log": (
        "requests",
        "audit log and backup",
        "CPU/put, with an audit log / without",
    ),
    "Relative CPU per put with continuous backup": (
        "requests",
        "audit log and backup",
        "CPU/put, with a backup / without",
    ),
}
KUBERNETES = [
    "node lease writes per second",
    "pod writes per second",
    "pod write p50, ms",
    "pod write p99, ms",
    "commit-to-watcher p99, ms",
    "servers, cores busy",
    "generator, cores busy",
    "peak anonymous memory, MB",
    "store after the preload, MB",
    "list in pages of 500, s",
    "cold start after a crash, s",
]
# The parts that have a table of their own, under the part's name. Each figure's label, scenario and name in the report.
OWN_TABLES = {
    "quiet": {
        "CPU of an idle single member, % of a core": ("single idle", "% of a core"),
        "CPU of an idle member of three, % of a core": ("cluster idle", "% of a core, per member"),
        "CPU under light load, % of a core": ("light load", "% of a core"),
        "Written under light load, KiB/s": ("light load", "written, KiB/s"),
        "Device flushes per second under light load": ("light load", "device flushes/s"),
        "Data directory with 3 MB of data, MiB": ("light load", "data directory, MiB"),
    },
    "wide-watches": {
        f"{label}: {figure}": (scenario, name)
        for label, scenario in [
            ("Fixed rate", "wide watches at a fixed rate"),
            ("Closed loop", "wide watches in a closed loop"),
        ]
        for figure, name in [
            ("puts per second", "puts/s"),
            ("put p99, ms", "put p99 ms"),
            ("watch p99, ms", "put to event p99 ms"),
        ]
    },
    "key-watchers": {
        "Watch p99 with 100,000 watchers of one key each, ms": ("watchers of one key each", "put to event p99 ms"),
        "Watch p99 with 10,000 watchers of the same key, ms": ("watchers of the same key", "put to event p99 ms"),
    },
    "fixed-rate": {
        "Requests per second, of 10,000 offered": ("cluster fixed rate", "requests/s"),
        "Put p50, ms": ("cluster fixed rate", "put p50 ms"),
        "Put p99, ms": ("cluster fixed rate", "put p99 ms"),
        "Linearizable get p50, ms": ("cluster fixed rate", "range p50 ms"),
        "Linearizable get p99, ms": ("cluster fixed rate", "range p99 ms"),
    },
}
# The faults in the chart, by their names in the drill.
SICK_FAULTS = {
    ("fsync-900ms", "leader"): "The leader's fsyncs take 900 ms",
    ("fsync-hangs", "leader"): "The leader's disk hangs",
    ("large-packets-out", "leader"): "The leader loses large packets",
    ("store-hangs", "follower"): "A follower's store hangs",
    ("isolated", "follower"): "A follower is cut off",
}
FEW_PODS = ("few-pods", "kubernetes load")
FIXED_RATE = ("fixed-rate", "cluster fixed rate")
HEADLINES = {
    "Put p50 at 10,000 requests per second, three members, ms": (*FIXED_RATE, "put p50 ms"),
    "Put p99 at that rate, ms": (*FIXED_RATE, "put p99 ms"),
    "CPU of an idle member of three, % of a core": ("quiet", "cluster idle", "% of a core, per member"),
    "Written to disk at five puts per second, KiB/s": ("quiet", "light load", "written, KiB/s"),
    "Store with 30,000 compressible pods, MB": (*FEW_PODS, "store after the preload, MB"),
} | {label: source for label, source in SCENARIOS.items() if not re.search("one client|before|download|CPU", label)}


@dataclasses.dataclass
class MissingFigure(Exception):
    part: str
    figure: str


@dataclasses.dataclass
class Reports:
    texts: dict[str, str]

    def rows(self, part: str) -> list[list[str]]:
        """A cell loses its range, and the unit that a drill adds."""
        lines = (line.strip("|").split("|") for line in self.texts[part].splitlines() if line.startswith("| "))
        return [[re.sub(r"^([\d.]+) (\(.*|%|ms)$", r"\1", cell.strip()) for cell in line] for line in lines]

    def cells(self, part: str, *start: str) -> list[str]:
        """The rest of the first row that starts with these cells."""
        for row in self.rows(part):
            if tuple(row[: len(start)]) == start:
                return row[len(start) :]
        raise MissingFigure(part, " / ".join(start))

    def find(self, part: str, pattern: str) -> str:
        if match := re.search(pattern, self.texts[part], re.MULTILINE):
            return match[1]
        raise MissingFigure(part, pattern)


def grouped(cell: str) -> str:
    """A large number loses its decimals, which are noise."""
    return f"{float(cell):,.0f}" if re.fullmatch(r"\d{3,}(\.\d+)?", cell) else cell


def table(header: str, rows: Iterable[Row]) -> str:
    lines = [f"| {header} |", "|---|" + "--:|" * header.count("|")]
    return "\n".join(lines + [f"| {' | '.join(map(grouped, row))} |" for row in rows])


def interleaved(detcd: Row, etcd: Row, columns: list[int]) -> list[str]:
    return [cells[column] for column in columns for cells in (detcd, etcd)]


def comparison(reports: Reports, figures: Mapping[str, Row]) -> str:
    dataset = grouped(reports.find("maintenance", r"--dataset (\d+)"))
    rows = [[label.format(dataset=dataset), *reports.cells(*source)[:2]] for label, source in figures.items()]
    return table("Figure | detcd | etcd", rows)


def request_rows(reports: Reports) -> list[Row]:
    """The name of such a scenario is its load and its number of clients."""
    names = [row[0] for row in reports.rows("requests") if row[1:2] == ["CPU µs/request"]]
    figures = ["requests/s", "p99 ms", "CPU µs/request"]
    return [
        [*name.rsplit(" ", 1), *(cell for figure in figures for cell in reports.cells("requests", name, figure)[:2])]
        for name in names
    ]


def sick_rows(reports: Reports) -> list[Row]:
    faults = [(row[1], row[2], row[3:]) for row in reports.rows("sick") if row[0] == "ddd"]
    return [
        [
            fault if fault == "none" else f"{fault}, {role}",
            *interleaved(cells, reports.cells("sick", "eee", fault, role), [0, 1, 2, 3]),
        ]
        for fault, role, cells in faults
    ]


def sick_table(reports: Reports, commit: str) -> str:
    header = "Fault | Succeeded, % | etcd | p99, ms | etcd | Watch lag, ms | etcd | Leases lost | etcd"
    return f"{table(header, sick_rows(reports))}\n\nCommit {commit}."


def sick_shares(reports: Reports, fault: str, role: str) -> dict[str, list[float]]:
    """Each server's percentage of successful requests, by second."""
    cells = {server: reports.cells("sick", cluster, fault, role)[-1] for server, cluster in zip(SERVERS, CLUSTERS)}
    return {server: [float(share) for share in cell.split()] for server, cell in cells.items()}


def draw_sick_chart(reports: Reports) -> None:
    faults = {label: sick_shares(reports, *fault) for fault, label in SICK_FAULTS.items()}
    Path("docs/images/sick.svg").write_text(sick_chart.draw(faults))


def write_sick_part(reports: Reports, commit: str) -> None:
    text = sick_table(reports, commit)
    draw_sick_chart(reports)
    PERFORMANCE.write_text(filled(PERFORMANCE.read_text(), {"sick": text}))


def overload_rows(reports: Reports) -> list[Row]:
    loads = [("cpu", "closed"), ("cpu", "2x"), ("cpu", "8x"), ("disk", "closed"), ("disk", "8x")]
    cells = {", ".join(load): [reports.cells("overload", cluster, *load) for cluster in CLUSTERS] for load in loads}
    return [[name, *interleaved(detcd, etcd, [1, 3, 5, 7])] for name, (detcd, etcd) in cells.items()]


def kubernetes_rows(reports: Reports) -> list[Row]:
    columns = [("few-pods", 0), ("few-pods", 1), ("5000-nodes", 0), ("100000-nodes", 0)]
    return [
        [name[0].upper() + name[1:], *(reports.cells(part, "kubernetes load", name)[server] for part, server in columns)]
        for name in KUBERNETES
    ]


def lease_rows(reports: Reports) -> list[Row]:
    patterns = {
        "Renewals per second at the leader": r"renewal-rate +%s +(\d+) renewals",
        "Renewals per second at a follower": r"renewal-rate +%s .* (\d+) at a follower",
        "Leases kept, of 100,000": r"rolling-large +%s .*kept (\d+) of",
    }
    return [
        [label, *(reports.find("leases", pattern % server) for server in SERVERS)]
        for label, pattern in patterns.items()
    ]


def run_summary(reports: Reports, commit: str) -> str:
    machine, memory = reports.find("requests", r"^- (\d+ cores.*)"), reports.find("requests", r"^- (\d+) MiB of memory")
    etcd, rounds = reports.find("requests", r"^- etcd: \D*(.*)"), reports.find("requests", r"--rounds (\d+)")
    return f"- Commit {commit}, beside etcd {etcd}\n- {machine}, {int(memory) / 1024:.0f} GiB of memory\n- `ROUNDS={rounds}`"


def own_table(reports: Reports, part: str, commit: str) -> str:
    """Names its build and machine, because it can be published without the rest of the page."""
    rows = [[label, *reports.cells(part, *source)[:2]] for label, source in OWN_TABLES[part].items()]
    for label, *cells in rows:
        if not all(re.fullmatch(r"[\d.]+", cell) for cell in cells):
            raise MissingFigure(part, label)
    etcd, cores = reports.find(part, r"^- etcd: \D*(.*)"), reports.find(part, r"^- (\d+ cores)")
    return f"{table('Figure | detcd | etcd', rows)}\n\nCommit {commit}, beside etcd {etcd}, on {cores}."


def write_own_table(reports: Reports, part: str, commit: str) -> None:
    text, page = own_table(reports, part, commit), PERFORMANCE.read_text()
    print(text)
    if f"<!-- {part} -->" not in page:
        print(f"{PERFORMANCE} is unchanged, because it has no comment <!-- {part} -->.")
    PERFORMANCE.write_text(filled(page, {part: text}))


def filled(page: str, tables: dict[str, str]) -> str:
    """Leaves the page's other tables as they are."""

    def replace(match: re.Match[str]) -> str:
        name = match[1]
        return f"<!-- {name} -->\n\n{tables[name]}\n\n<!-- end -->" if name in tables else match[0]

    return re.sub(r"<!-- ([\w-]+) -->\n.*?<!-- end -->", replace, page, flags=re.DOTALL)


def draw_chart(name: str, title: str, bars: Iterable[Row]) -> None:
    data = "".join("|".join(bar) + "\n" for bar in bars)
    chart = subprocess.check_output(["awk", "-v", f"title={title}", "-f", "bench/chart.awk"], input=data, text=True)
    Path("docs/images", name).write_text(chart)


def write_pages(reports: Reports, commit: str) -> None:
    requests = request_rows(reports)
    tables = {
        "run": run_summary(reports, commit),
        "headlines": comparison(reports, HEADLINES),
        "requests": table("Load | Clients | Requests/s | etcd | p99, ms | etcd | CPU, µs | etcd", requests),
        "scenarios": comparison(reports, SCENARIOS),
        "kubernetes": table("Figure | Few pods | etcd | 5,000 nodes | 100,000 nodes", kubernetes_rows(reports)),
        "sick": sick_table(reports, commit),
        "overload": table(
            "Load | In time/s | etcd | Light client, % | etcd | Leases lost | etcd | Failed probes | etcd",
            overload_rows(reports),
        ),
        "leases": table("Figure | detcd | etcd", lease_rows(reports)),
    } | {part: own_table(reports, part, commit) for part in OWN_TABLES}
    for page in [PERFORMANCE, Path("README.md")]:
        page.write_text(filled(page.read_text(), tables))
    clients = {"1": "1 client"}
    bars = [[f"{row[0]}, {clients.get(row[1], row[1] + ' clients')}", *row[6:]] for row in requests]
    draw_chart("cpu.svg", "Server CPU per request, µs (less is better)", bars)
    draw_sick_chart(reports)
