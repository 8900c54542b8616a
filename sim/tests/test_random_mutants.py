"""Tests the draw, the verdicts and the ledger of the random mutants, on a tiny crate."""

import tempfile
import unittest
from pathlib import Path
from unittest import mock

from random_mutants.checks import Check
from random_mutants.clone import CheckError, Clone
from random_mutants.draw import AREAS, Mutant, Position, parse, shuffled
from random_mutants.judge import Judge
from random_mutants.ledger import Ledger, Verdict

FILE = "core/src/raft/log.rs"
SOURCE = """\
fn f() -> bool {
    if mutated!(Bug) && a < b {
        return a < b;
    }
    é < b || a < b
}

#[cfg(mutants)]
impl Log {
    fn g() -> bool { a < b }
}
"""
CRATE = """\
pub const LIMIT: u32 = 3 * 3;
pub const SPARE: u32 = spare();

const fn spare() -> u32 {
    7 + 1
}

/// Example: `if x {`
pub const fn is_inside(
    x: u32,
) -> bool {
    0 < x && x < LIMIT
}

pub fn count_to(end: u32) -> u32 {
    let mut at = 0;
    while at != end {
        at += 1;
    }
    at
}

pub fn sum() -> u32 {
    10 + 2 + zero()
}

fn zero() -> u32 {
    4 - 4
}

#[test]
fn inside() {
    assert!(is_inside(8) && !is_inside(9) && SPARE == 8);
}

#[test]
fn counts() {
    assert_eq!(count_to(3), 3);
}

#[test]
fn sum_is_large() {
    assert!(sum() < 21);
}
"""
TESTS = Check(Verdict.KILLED_BY_TESTS, "cargo test --no-run --manifest-path core/Cargo.toml", 20)


def mutant(name):
    return Mutant(name, AREAS[0], "detcd-core", FILE, Position(5, 7), Position(5, 8), "<=")


def span(line, column, end_line, end_column):
    return {"start": {"line": line, "column": column}, "end": {"line": end_line, "column": end_column}}


def listed(line, column, file=FILE):
    name = f"{file}:{line}:{column}: replace < with <= in f"
    return {"name": name, "package": "detcd-core", "file": file, "function": None, "span": span(line, column, line, column + 1), "replacement": "<="}


def change(context, old, new):
    """What cargo-mutants would list for a change to the first `old` in the line of CRATE that has `context`."""
    lines = CRATE.split("\n")
    at = next(number for number, line in enumerate(lines) if context in line)
    column = lines[at].index(old, lines[at].index(context)) + 1
    entry = listed(at + 1, column) | {"name": context.replace(old, new), "replacement": new}
    entry["span"] = span(at + 1, column, at + 1, column + len(old))
    if lines[at].startswith(" "):
        first = max(number for number in range(at) if not lines[number]) + 1
        entry["function"] = {"return_type": "-> u32", "span": span(first + 1, 1, lines.index("}", at) + 1, 2)}
    return entry


class RandomMutantsTest(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.clone = Clone(self.directory / "clone")
        (self.clone.tree / FILE).parent.mkdir(parents=True)
        (self.clone.tree / FILE).write_text(SOURCE)

    def judge(self, changes, source=CRATE, check=TESTS, count=100, limit=None):
        """Returns the verdict and the killer of each mutant."""
        files = {
            FILE: source,
            "Cargo.toml": '[workspace]\nresolver = "3"\nmembers = ["core"]\n',
            "Cargo.lock": 'version = 4\n\n[[package]]\nname = "detcd-core"\nversion = "0.0.0"\n',
            ".gitignore": "target\n",
            "core/Cargo.toml": '[package]\nname = "detcd-core"\nedition = "2024"\n',
            "core/src/lib.rs": '#![no_std]\n#![deny(unsafe_code)]\n#[path = "raft/log.rs"]\npub mod log;\n',
        }
        for name, text in files.items():
            (self.clone.tree / name).write_text(text)
        self.clone.git("init", "--quiet")
        self.clone.git("add", ".")
        ledger = self.ledger("1", mutants=parse([change(*each) for each in changes], self.clone.tree), count=count)
        with mock.patch.multiple("random_mutants.judge", CHECKS=[check], checks_for=lambda _: [check], TIME_MARGIN_SECONDS=1):
            Judge(ledger, Clone(self.clone.tree), jobs=2).run(limit, "")
        return {name: f"{attempt.verdict} {attempt.killer}".strip() for name, [attempt] in ledger.attempts.items()}

    def ledger(self, version, equivalent=None, mutants=None, count=3):
        ledger = Ledger(self.directory / "ledger.jsonl", mutants or [mutant(name) for name in "abcde"], count, version, equivalent or {})
        ledger.load()
        return ledger

    def test_draw_skips_injected_bugs_and_other_areas(self):
        listing = [listed(2, 27), listed(3, 18), listed(5, 7), listed(5, 16), listed(10, 24)]
        listing += [listed(5, 7, "core/src/raft/harness/mod.rs"), listed(5, 7, "core/src/backup/mod.rs")]
        first, second = parse(listing, self.clone.tree)
        self.assertEqual([first.name, second.name], [f"{FILE}: replace < with <= in f", f"{FILE}: replace < with <= in f #2"])
        self.assertEqual(second.applied_to(SOURCE), SOURCE.replace("|| a < b", "|| a <= b"))

    def test_order_depends_on_the_seed_but_not_on_the_other_mutants(self):
        mutants = [mutant(str(number)) for number in range(20)]
        self.assertNotEqual(shuffled(mutants, 1), shuffled(mutants, 2))
        self.assertEqual(shuffled(mutants[1:], 1), [other for other in shuffled(mutants, 1) if other != mutants[0]])

    def test_mutants_of_one_function_get_their_own_verdicts(self):
        verdicts = self.judge([("0 < x", "<", "<="), ("x < LIMIT", "<", "<="), ("x && x", "&&", "+")])
        self.assertEqual(verdicts, {"0 <= x": "survived", "x <= LIMIT": "killed_by_tests log::inside", "x + x": "unviable"})

    def test_endless_loop_kills_the_mutant(self):
        self.assertEqual(self.judge([("at += 1", "+=", "*=")]), {"at *= 1": "killed_by_tests log::counts"})

    def test_mutants_that_fail_only_together_survive(self):
        self.assertEqual(self.judge([("10 + 2", "+", "*"), ("4 - 4", "-", "+")]), {"10 * 2": "survived", "4 + 4": "survived"})

    def test_mutants_of_constants_are_built_alone(self):
        verdicts = self.judge([("3 * 3", "*", "+"), ("7 + 1", "+", "-"), ("3 * 3", "*", "&&")])
        self.assertEqual(verdicts, {"3 + 3": "killed_by_tests log::inside", "7 - 1": "killed_by_tests log::inside", "3 && 3": "unviable"})

    def test_killed_mutant_that_breaks_a_later_build_keeps_its_verdict(self):
        self.ledger("1").record(mutant("x + x"), Verdict.KILLED_BY_TESTS, "earlier")
        verdicts = self.judge([("x && x", "&&", "+"), ("0 < x", "<", "<=")])
        self.assertEqual(verdicts, {"x + x": "killed_by_tests earlier", "0 <= x": "survived"})

    def test_check_that_fails_anyway_or_has_no_test_gives_no_verdict(self):
        changes = [("0 < x", "<", "<=")]
        self.assertRaisesRegex(CheckError, "unchanged code does not pass", self.judge, changes, CRATE.replace("< 21", "< 2"))
        self.assertRaisesRegex(CheckError, "built no test", self.judge, changes, check=Check(TESTS.verdict, TESTS.cargo, 20, tests="other"))
        self.assertRaisesRegex(CheckError, "cannot find", self.judge, changes, CRATE.replace("+ zero()", "+ none()"))
        self.assertRaisesRegex(CheckError, "without a compiler error", self.judge, changes, check=Check(TESTS.verdict, "false", 20))
        self.assertEqual((self.directory / "ledger.jsonl").read_text(), "")

    def test_run_replaces_unviable_mutants_and_resumes_despite_a_torn_line(self):
        changes = [("x && x", "&&", "+"), ("x < LIMIT", "<", "<="), ("0 < x", "<", "<="), ("4 - 4", "-", "+")]
        self.assertEqual(list(self.judge(changes, count=2, limit=1)), ["x + x", "x <= LIMIT"])
        with (self.directory / "ledger.jsonl").open("a") as file:
            file.write('{"mutant": "0')
        self.assertEqual(list(self.judge(changes, count=2)), ["x + x", "x <= LIMIT", "0 <= x"])

    def test_survivor_fails_until_it_is_killed_or_explained_and_still_counts_as_missed(self):
        for name, verdict in {"a": Verdict.KILLED_BY_TESTS, "b": Verdict.SURVIVED, "c": Verdict.SURVIVED}.items():
            self.ledger("1").record(mutant(name), verdict, "")
        self.assertEqual((self.ledger("1").due(), len(self.ledger("1").failures())), ([], 2))
        ledger = self.ledger("2", {"c": "the same result"})
        self.assertEqual(ledger.due(), [mutant("b")])
        ledger.record(mutant("b"), Verdict.KILLED_BY_TESTS, "")
        self.assertEqual(ledger.failures(), [])
        self.assertIn("| All | 3 | 1 | 0 | 1 | 1 | 0 |", ledger.summary())
        self.assertIn("3 were checked, and 1 died at the first attempt", ledger.summary())

    def test_reason_for_a_mutant_that_no_longer_exists_fails(self):
        self.assertIn("no longer exists: z", *self.ledger("1", {"z": "the same result"}).failures())
