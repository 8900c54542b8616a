"""Measures one commit beside etcd, and writes the figures into docs/performance.md and the README.

`make bench` runs it. Each part's report stays in target/bench, so an interrupted run resumes. The pages change only
once this build has all parts, so they never mix builds. The exception is `--only` with a part that has a table of its
own: that table changes at once, and names its commit.
"""

import argparse
import hashlib
import re
import shlex
import subprocess
import sys
from pathlib import Path

from pages import OWN_TABLES, MissingFigure, Reports, write_own_table, write_pages, write_sick_part

REQUESTS = "put 1,linearizable 1,serializable 100,txn 100,mixed 90,lease keep-alive,audit log,cluster put"
KUBERNETES = "--rows 'kubernetes load' --no-relists --no-backup"
SICK = "none|fsync-900ms/leader|fsync-hangs/leader|store-hangs/follower|isolated/follower|large-packets-out/leader"


def commands(programs: Path, etcd: Path, rounds: int, dataset: int) -> dict[str, str]:
    """Each runs in tests/conformance, and prints its report."""
    detcd, directory = shlex.quote(str(programs / "detcd")), shlex.quote(str(Path("target/bench").absolute()))
    alone = f"{shlex.quote(str(programs / 'detcd-bench'))} --detcd {detcd} --directory {directory} --dataset {dataset}"
    both = f"{alone} --etcd {shlex.quote(str(etcd))}"
    drill = f"go run ./cmd/drill %s -detcd {detcd.replace('%', '%%')} "
    return {
        "requests": f"{both} --rounds {rounds} --rows '{REQUESTS}'",
        "maintenance": f"{both} --rounds 1 --rows 'store,during defragmentation,during snapshot,cluster failover'",
        "quiet": f"{both} --rounds 1 --seconds 30 --rows 'single idle,cluster idle,light load'",
        "wide-watches": f"{both} --rounds 1 --seconds 15 --rows 'wide watches'",
        "key-watchers": f"{both} --rounds {rounds} --seconds 10 --rows 'watchers of'",
        "fixed-rate": f"{both} --rounds {rounds} --seconds 10 --rows 'cluster fixed rate'",
        "few-pods": f"{both} {KUBERNETES} --pods 30000 --pod-rate 100 --event-rate 20 --duration 60",
        "5000-nodes": f"{alone} --rows 'kubernetes load' --duration 90",
        "100000-nodes": f"{alone} {KUBERNETES} --profile 100000 --duration 120",
        "sick": drill % "sick" + f"-clusters ddd,eee -only '{SICK}'",
        "overload": drill % "overload" + "-clusters ddd,eee -only 'cpu/(2x|8x)|disk/8x'",
        "leases": drill % "leases" + "-only renewal-rate,rolling-large",
    }


def fingerprint(command: str) -> str:
    """Covers the command and the programs that it names. A report with other settings or binaries is not reused."""
    digest = hashlib.sha256(command.encode())
    for path in map(Path, shlex.split(command)):
        if path.is_absolute() and path.is_file():
            digest.update(path.read_bytes())
    return digest.hexdigest()[:8]


def measure(command: str, report: Path) -> None:
    """Keeps the exit status beside the report, for a resumed run."""
    print(command, flush=True)
    result = subprocess.run(shlex.split(command), cwd="tests/conformance", stdout=subprocess.PIPE, check=False)
    # A drill also fails if detcd misses a goal. Such figures must be published too.
    if not result.stdout or result.returncode < 0:
        sys.exit(f"failed to measure {report.stem}; the same command resumes")
    report.with_suffix(".status").write_text(str(result.returncode))
    report.write_bytes(result.stdout)


def has_failed(report: Path) -> bool:
    status = report.with_suffix(".status")
    return status.exists() and status.read_text() != "0"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--programs", type=Path, required=True, help="the directory of detcd and detcd-bench")
    parser.add_argument("--etcd", type=Path, default=Path("tests/conformance/bin/etcd"))
    parser.add_argument("--commit", required=True)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--dataset", type=int, default=300_000)
    parser.add_argument("--only", help="measure this part, even if it has a report")
    args = parser.parse_args()
    parts = commands(args.programs.absolute(), args.etcd.absolute(), args.rounds, args.dataset)
    if args.only and args.only not in parts:
        parser.error(f"unknown part {args.only}: use one of {', '.join(parts)}")
    directory = Path("target/bench", re.sub(r"\W", "-", args.commit))
    directory.mkdir(parents=True, exist_ok=True)
    reports = {part: directory / f"{part}-{fingerprint(command)}.md" for part, command in parts.items()}
    due = [args.only] if args.only else [part for part, report in reports.items() if not report.exists()]
    for part in due:
        measure(parts[part], reports[part])
    failed = [part for part in (due if args.only else parts) if has_failed(reports[part])]
    missing = [part for part, report in reports.items() if not report.exists()]
    measured = Reports({part: report.read_text() for part, report in reports.items() if report.exists()})
    try:
        if not missing:
            write_pages(measured, args.commit)
        elif args.only == "sick":
            write_sick_part(measured, args.commit)
        elif args.only in OWN_TABLES:
            write_own_table(measured, args.only, args.commit)
        else:
            print(f"The reports are in {directory}. The pages are unchanged, because it lacks {', '.join(missing)}.")
            print("To reuse the reports of an earlier run, pass the same ETCD, ROUNDS and DATASET.")
    except MissingFigure as error:
        sys.exit(f"{reports[error.part]} lacks {error.figure}; delete it, and repeat the command")
    if failed:
        sys.exit(f"these parts failed or missed a goal: {', '.join(failed)}")


if __name__ == "__main__":
    main()
