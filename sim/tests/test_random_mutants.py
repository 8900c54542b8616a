"""Tests the draw, the verdicts and the ledger of the random mutants. Shell commands stand in for cargo."""

import tempfile
import threading
import unittest
from pathlib import Path
from unittest import mock

from random_mutants.__main__ import run
from random_mutants.checks import Check, CheckError, Clone
from random_mutants.draw import AREAS, Mutant, Position, parse, shuffled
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
PASSES = "echo 1 passed"
IS_MUTATED = f"grep -q 'é <= b' {FILE}"


def mutant(name):
    return Mutant(name, AREAS[0], "detcd-core", FILE, Position(5, 7), Position(5, 8), "<=")


def listed(line, column, file=FILE):
    span = {"start": {"line": line, "column": column}, "end": {"line": line, "column": column + 1}}
    return {"name": f"{file}:{line}:{column}: replace < with <= in f", "package": "detcd-core", "file": file, "span": span, "replacement": "<="}


class RandomMutantsTest(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.clone = Clone(self.directory / "clone", threading.Event())
        (self.clone.tree / FILE).parent.mkdir(parents=True)
        (self.clone.tree / FILE).write_text(SOURCE)
        self.clone.git("init", "--quiet")
        self.clone.git("add", ".")

    def judge(self, test, build="true"):
        checks = [Check(Verdict.KILLED_BY_TESTS, "true", PASSES), Check(Verdict.KILLED_BY_SIMULATION, build, test)]
        return self.clone.judge(mutant("a"), checks)

    def ledger(self, version, equivalent=None):
        ledger = Ledger(self.directory / "ledger.jsonl", [mutant(name) for name in "abcde"], 3, version, equivalent or {})
        ledger.load()
        return ledger

    def play(self, ledger, verdicts, limit=None):
        """Returns the names of the mutants that were checked."""
        with mock.patch.object(Clone, "judge", side_effect=lambda mutant, _: (verdicts[mutant.name], "")) as judge:
            run(ledger, [self.clone, self.clone], limit, "")
        return sorted(call.args[0].name for call in judge.call_args_list)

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

    def test_first_failed_test_kills_the_mutant_without_waiting_for_the_rest(self):
        test = f"if {IS_MUTATED}; then touch saved; echo 'test log::order ... FAILED'; sleep 5; touch ../late; fi; {PASSES}"
        self.assertEqual(self.judge(test), (Verdict.KILLED_BY_SIMULATION, "log::order"))
        self.assertFalse((self.directory / "late").exists())
        self.assertFalse((self.clone.tree / "saved").exists())
        self.assertEqual((self.clone.tree / FILE).read_text(), SOURCE)

    def test_mutant_that_passes_every_check_survives(self):
        self.assertEqual(self.judge(PASSES), (Verdict.SURVIVED, ""))

    def test_endless_loop_kills_the_mutant(self):
        with mock.patch("random_mutants.checks.TIME_MARGIN_SECONDS", 1):
            verdict = self.judge(f"printf 'test spins ... '; if {IS_MUTATED}; then while :; do :; done; fi; {PASSES}")
        self.assertEqual(verdict, (Verdict.KILLED_BY_SIMULATION, "crash or timeout in spins"))

    def test_only_a_compiler_error_makes_a_mutant_unviable(self):
        def build(error):
            return f"if {IS_MUTATED}; then echo '{error}'; exit 101; fi"

        self.assertEqual(self.judge(PASSES, build("error[E0277]: no trait\n  --> log.rs:5:7"))[0], Verdict.UNVIABLE)
        self.assertRaisesRegex(CheckError, "without a compiler error", self.judge, PASSES, build("error: No space left"))

    def test_check_that_fails_anyway_or_runs_no_test_gives_no_verdict(self):
        for test in [f"{PASSES}; false", "echo 0 passed"]:
            self.assertRaisesRegex(CheckError, "unchanged code does not pass", self.judge, test)

    def test_run_replaces_unviable_mutants_and_resumes_despite_a_torn_line(self):
        verdicts = dict.fromkeys("abcde", Verdict.KILLED_BY_TESTS) | {"b": Verdict.UNVIABLE}
        self.assertEqual(self.play(self.ledger("1"), verdicts, limit=1), ["a"])
        with (self.directory / "ledger.jsonl").open("a") as file:
            file.write('{"mutant": "b')
        self.assertEqual(self.play(self.ledger("1"), verdicts), ["b", "c", "d"])
        self.assertEqual(self.ledger("2").due(), [])

    def test_survivor_fails_until_it_is_killed_or_explained_and_still_counts_as_missed(self):
        self.play(self.ledger("1"), {"a": Verdict.KILLED_BY_TESTS, "b": Verdict.SURVIVED, "c": Verdict.SURVIVED})
        self.assertEqual((self.ledger("1").due(), len(self.ledger("1").failures())), ([], 2))
        ledger = self.ledger("2", {"c": "the same result"})
        self.assertEqual(self.play(ledger, {"b": Verdict.KILLED_BY_TESTS}), ["b"])
        self.assertEqual(ledger.failures(), [])
        self.assertIn("| All | 3 | 1 | 0 | 1 | 1 | 0 |", ledger.summary())
        self.assertIn("3 were checked, and 1 died at the first attempt", ledger.summary())

    def test_reason_for_a_mutant_that_no_longer_exists_fails(self):
        self.assertIn("no longer exists: z", *self.ledger("1", {"z": "the same result"}).failures())
