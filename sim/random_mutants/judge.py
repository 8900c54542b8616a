"""Decides which mutants the checks kill.

Each case runs once with all live mutants on. If it fails, halves of them are tried until single ones are left. So a
mutant dies only if a case fails with it alone, and the many cases that pass cost no more than for one mutant. One
mutant can hide another, which then survives although a case would have killed it.
"""

import concurrent.futures
import dataclasses
import functools
import threading
import time
from collections.abc import Callable

from . import switches
from .checks import CHECKS, BuildError, Case, Check, checks_for
from .clone import CheckError, Clone
from .draw import Mutant
from .ledger import Ledger, Verdict

# A case may use this multiple of its time on the unchanged code, plus a margin.
TIME_FACTOR = 3
TIME_MARGIN_SECONDS = 5
# A test that takes less runs a second time.
FAST_SECONDS = 2
# rustc's code for a `const fn` that reads its switch while a constant is computed.
SWITCH_IN_CONSTANT = "E0080"


@dataclasses.dataclass
class Judge:
    ledger: Ledger
    clone: Clone
    jobs: int
    # How long each case takes on the unchanged code.
    baseline_seconds: dict[Case, float] = dataclasses.field(default_factory=dict)
    # The mutants that got a verdict in this run.
    judged: set[Mutant] = dataclasses.field(default_factory=set)
    unswitchable: set[Mutant] = dataclasses.field(default_factory=set)
    lock: threading.Lock = dataclasses.field(default_factory=threading.Lock)

    def run(self, limit: int | None, only: str) -> None:
        """Checks up to `limit` mutants that are due and have `only` in their name."""

        def select() -> list[Mutant]:
            due = [mutant for mutant in self.ledger.due() if only in mutant.name]
            viable = sum(Verdict.UNVIABLE not in self.ledger.verdicts(mutant) for mutant in self.judged)
            return due if limit is None else due[: limit - viable]

        while selected := select():
            if batch := list(filter(self.has_switch, selected)):
                self.clone.revert()
                # The whole sample, so that a later run finds the same code already compiled.
                copies = switches.install(self.clone.tree, list(filter(self.has_switch, self.ledger.sample())))
                try:
                    self.judge_together(batch)
                except BuildError as failure:
                    self.exclude_culprits(failure, copies)
            else:
                self.record(selected[0], *self.judge_alone(selected[0]))

    def has_switch(self, mutant: Mutant) -> bool:
        return bool(mutant.body) and mutant not in self.unswitchable

    def record(self, mutant: Mutant, verdict: Verdict, killer: str = "") -> None:
        """Keeps the first of several verdicts, which parallel cases may reach."""
        with self.lock:
            if mutant not in self.judged:
                self.judged.add(mutant)
                self.ledger.record(mutant, verdict, killer)
                print(f"{verdict}: {mutant.name}" + (f"\n  {killer}" if killer else ""), flush=True)

    def alive(self, mutants: list[Mutant]) -> list[Mutant]:
        return [mutant for mutant in mutants if mutant not in self.judged]

    def exclude_culprits(self, failure: BuildError, copies: list[switches.Copy]) -> None:
        """Keeps the mutants that do not compile out of the next batch."""
        culprits = [(copy.mutant, error) for error in failure.errors for copy in copies if copy.has_any_of(error.lines)]
        if not culprits:
            raise failure
        for mutant, error in culprits:
            # A mutant with a verdict keeps it, and only loses its switch.
            if error.code == SWITCH_IN_CONSTANT or self.ledger.verdicts(mutant):
                self.unswitchable.add(mutant)
            else:
                self.record(mutant, Verdict.UNVIABLE)

    def judge_together(self, batch: list[Mutant]) -> None:
        # A mutant that does not compile changes the batch, so compile all of them before any test runs.
        for check in dict.fromkeys(checks_for(mutant)[0] for mutant in batch):
            check.build(self.clone)
        for check in CHECKS:
            if not (mutants := [mutant for mutant in self.alive(batch) if check in checks_for(mutant)]):
                continue
            cases = check.build(self.clone)
            if check.verdict == Verdict.KILLED_BY_TESTS:
                # Most mutants die here, each after several runs of one test, so the fastest tests come first. They
                # run twice, to find the mutants that were hidden by one which has since died.
                self.for_each(cases, functools.partial(self.measure_baseline, check))
                cases.sort(key=self.baseline_seconds.__getitem__)
                cases += [case for case in cases if self.baseline_seconds[case] < FAST_SECONDS]
            self.for_each(cases, functools.partial(self.face, check, mutants))
        for mutant in self.alive(batch):
            self.record(mutant, Verdict.SURVIVED)

    def face(self, check: Check, mutants: list[Mutant], case: Case) -> None:
        for group in switches.compatible_groups(self.alive(mutants)):
            self.bisect(check, case, group)

    def bisect(self, check: Check, case: Case, group: list[Mutant], is_suspect: bool = False) -> bool:
        """Returns whether the group fails. A suspect group is split at once, because a failure can take long."""
        group = self.alive(group)
        is_split_at_once = is_suspect and len(group) > 1
        if not group or (not is_split_at_once and self.passes(check, case, group)):
            return False
        self.measure_baseline(check, case)
        if len(group) == 1:
            self.record(group[0], check.verdict, case.name)
        else:
            has_first_failed = self.bisect(check, case, group[: len(group) // 2])
            self.bisect(check, case, group[len(group) // 2 :], is_suspect=not has_first_failed)
        return True

    def judge_alone(self, mutant: Mutant) -> tuple[Verdict, str]:
        """For a mutant that can have no switch, such as one in a constant."""
        self.clone.revert()
        file = self.clone.tree / mutant.file
        file.write_text(mutant.applied_to(file.read_text()))
        for check in checks_for(mutant):
            try:
                killer = self.first_failure(check, check.build(self.clone))
            except BuildError:
                self.clone.revert()
                check.build(self.clone)
                return Verdict.UNVIABLE, ""
            if killer:
                if killer not in self.baseline_seconds:
                    self.clone.revert()
                    check.build(self.clone)
                    self.measure_baseline(check, killer)
                return check.verdict, killer.name
        return Verdict.SURVIVED, ""

    def first_failure(self, check: Check, cases: list[Case]) -> Case | None:
        failed: list[Case] = []

        def attempt(case: Case) -> None:
            if not failed and not self.passes(check, case, []):
                failed.append(case)

        self.for_each(cases, attempt)
        return failed[0] if failed else None

    def passes(self, check: Check, case: Case, mutants: list[Mutant]) -> bool:
        baseline = self.baseline_seconds.get(case)
        seconds = check.seconds_max if baseline is None else TIME_FACTOR * baseline + TIME_MARGIN_SECONDS
        numbers = " ".join(str(mutant.number) for mutant in mutants)
        return self.clone.run_limited(f"export {switches.VARIABLE}='{numbers}'; {case.command}", seconds)[0]

    def measure_baseline(self, check: Check, case: Case) -> None:
        """A case that fails anyway would kill every mutant."""
        if case not in self.baseline_seconds:
            started = time.monotonic()
            has_passed, output = self.clone.run_limited(case.command, check.seconds_max)
            if not has_passed:
                raise CheckError(f"the unchanged code does not pass `{case.command}`:\n{output[-2000:]}")
            self.baseline_seconds[case] = time.monotonic() - started

    def for_each(self, cases: list[Case], work: Callable[[Case], None]) -> None:
        with concurrent.futures.ThreadPoolExecutor(self.jobs) as pool:
            try:
                for result in concurrent.futures.as_completed([pool.submit(work, case) for case in cases]):
                    result.result()
            except BaseException:
                self.clone.is_stopping.set()
                pool.shutdown(cancel_futures=True)
                raise
