"""Checks a random sample of mutants. The same command resumes, and checks the survivors again after a change."""

import argparse
import concurrent.futures
import fcntl
import hashlib
import signal
import sys
import threading
import tomllib
from pathlib import Path

from campaign import output_of

from .checks import CheckError, Clone, checks_for
from .draw import Mutant, draw
from .ledger import Ledger, Verdict

DIRECTORY = Path("target/random-mutants").absolute()
EQUIVALENT = Path(__file__).with_name("equivalent.toml")
# A change to one of these may kill a survivor.
CODE_AND_TESTS = ["core", "io", "server/services", "sim/src", "sim/tests/scenarios", "tests/scripts", "tests/src", "tests/tests"]

type Judgement = concurrent.futures.Future[tuple[Verdict, str]]


def snapshot() -> str:
    """A commit with the uncommitted changes to tracked files. No branch refers to it."""
    identity = ["-c", "user.name=detcd", "-c", "user.email=detcd@localhost"]
    return output_of("git", *identity, "stash", "create") or output_of("git", "rev-parse", "HEAD")


def version_of(commit: str) -> str:
    return hashlib.sha256(output_of("git", "ls-tree", commit, *CODE_AND_TESTS).encode()).hexdigest()[:8]


def run(ledger: Ledger, clones: list[Clone], limit: int | None, only: str) -> None:
    """Checks up to `limit` mutants that are due and have `only` in their name, one in each clone at a time."""
    idle = list(clones)
    running: dict[Judgement, tuple[Mutant, Clone]] = {}
    started = 0
    with concurrent.futures.ThreadPoolExecutor(len(clones)) as pool:
        try:
            while True:
                busy = [mutant for mutant, _ in running.values()]
                waiting = [mutant for mutant in ledger.due() if only in mutant.name and mutant not in busy]
                if idle and waiting and started != limit:
                    mutant, clone = waiting[0], idle.pop()
                    running[pool.submit(clone.judge, mutant, checks_for(mutant))] = (mutant, clone)
                    started += 1
                    continue
                if not running:
                    return
                judgement = next(concurrent.futures.as_completed(running))
                mutant, clone = running.pop(judgement)
                verdict, killer = judgement.result()
                ledger.record(mutant, verdict, killer)
                print(f"{verdict}: {mutant.name}" + (f"\n  {killer}" if killer else ""), flush=True)
                idle.append(clone)
        finally:
            for clone in clones:
                clone.is_stopping.set()


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="random_mutants", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="selects the sample")
    parser.add_argument("--count", type=int, default=200, help="the size of the sample")
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--only", default="", help="check only the mutants whose name contains this text")
    parser.add_argument("--limit", type=int, help="stop after this many mutants")
    parser.add_argument("--build", action="store_true", help="only build the checks, which takes long the first time")
    parser.add_argument("--ledger", type=Path, help="by default, one for each seed in target/random-mutants")
    args = parser.parse_args()
    if args.count < 1 or args.jobs < 1:
        parser.error("--count and --jobs must be positive")
    return args


def main() -> int:
    args = parse_arguments()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit("interrupted; the same command resumes"))
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    with (DIRECTORY / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"another run is using {DIRECTORY}")
        commit = snapshot()
        clones = [Clone(DIRECTORY / f"clone-{number}", threading.Event()) for number in range(args.jobs)]
        for clone in clones:
            clone.check_out(commit)
        mutants = draw(clones[0].tree, args.seed)
        if args.build:
            for check in dict.fromkeys(check for mutant in mutants for check in checks_for(mutant)):
                clones[0].build_baseline(check)
            return 0
        path = args.ledger or DIRECTORY / f"seed-{args.seed}.jsonl"
        ledger = Ledger(path, mutants, args.count, version_of(commit), tomllib.loads(EQUIVALENT.read_text()))
        ledger.load()
        try:
            run(ledger, clones, args.limit, args.only)
        finally:
            print(f"\n{ledger.summary()}\nThe verdicts are in {path}")
    return 1 if ledger.failures() else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except CheckError as error:
        sys.exit(str(error))
