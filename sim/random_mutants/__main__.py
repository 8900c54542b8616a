"""Checks a random sample of mutants. The same command resumes, and checks the survivors again after a change."""

import argparse
import fcntl
import hashlib
import signal
import sys
import tomllib
from pathlib import Path

from campaign import output_of

from .checks import CHECKS
from .clone import CheckError, Clone
from .draw import draw
from .judge import Judge
from .ledger import Ledger

DIRECTORY = Path("target/random-mutants").absolute()
EQUIVALENT = Path(__file__).with_name("equivalent.toml")
# A change to one of these may kill a survivor.
CODE_AND_TESTS = ["core", "io", "server/services", "sim/src", "sim/tests/scenarios", "tests/scripts", "tests/src", "tests/tests"]


def snapshot() -> str:
    """A commit with the uncommitted changes to tracked files. No branch refers to it."""
    identity = ["-c", "user.name=detcd", "-c", "user.email=detcd@localhost"]
    return output_of("git", *identity, "stash", "create") or output_of("git", "rev-parse", "HEAD")


def version_of(commit: str) -> str:
    return hashlib.sha256(output_of("git", "ls-tree", commit, *CODE_AND_TESTS).encode()).hexdigest()[:8]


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
        clone = Clone(DIRECTORY / "clone")
        clone.check_out(commit)
        if args.build:
            for check in CHECKS:
                check.build(clone)
            return 0
        mutants = draw(clone.tree, args.seed)
        path = args.ledger or DIRECTORY / f"seed-{args.seed}.jsonl"
        ledger = Ledger(path, mutants, args.count, version_of(commit), tomllib.loads(EQUIVALENT.read_text()))
        ledger.load()
        try:
            Judge(ledger, clone, args.jobs).run(args.limit, args.only)
        finally:
            print(f"\n{ledger.summary()}\nThe verdicts are in {path}")
    return 1 if ledger.failures() else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except CheckError as error:
        sys.exit(str(error))
