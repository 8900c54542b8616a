"""The verdicts so far. The sample, the mutants that are left and the summary all follow from them.

A killed mutant is not checked again. A survivor is, once the code or the tests have changed. Its first verdict stays
in the ledger, because the share that died at first is what measures the tests.
"""

import dataclasses
import enum
import json
import os
from pathlib import Path

from .draw import AREAS, Mutant


class Verdict(enum.StrEnum):
    # The mutant does not compile. It is no part of the sample.
    UNVIABLE = enum.auto()
    KILLED_BY_TESTS = enum.auto()
    KILLED_BY_SIMULATION = enum.auto()
    SURVIVED = enum.auto()


@dataclasses.dataclass(frozen=True)
class Attempt:
    mutant: str
    # A hash of the code and the tests.
    version: str
    verdict: str
    killer: str


@dataclasses.dataclass
class Ledger:
    path: Path
    # All mutants, in the order of the draw.
    mutants: list[Mutant]
    sample_size: int
    version: str
    # For each mutant that cannot change the behaviour, the reason.
    equivalent: dict[str, str]
    attempts: dict[str, list[Attempt]] = dataclasses.field(default_factory=dict)

    def load(self) -> None:
        """Drops a last line that a crash has torn."""
        self.path.touch()
        content = self.path.read_bytes()
        complete = content[: content.rfind(b"\n") + 1]
        os.truncate(self.path, len(complete))
        for line in complete.splitlines():
            attempt = Attempt(**json.loads(line))
            self.attempts.setdefault(attempt.mutant, []).append(attempt)

    def record(self, mutant: Mutant, verdict: Verdict, killer: str) -> None:
        attempt = Attempt(mutant.name, self.version, verdict, killer)
        with self.path.open("a") as file:
            print(json.dumps(dataclasses.asdict(attempt)), file=file)
        self.attempts.setdefault(mutant.name, []).append(attempt)

    def verdicts(self, mutant: Mutant) -> list[str]:
        return [attempt.verdict for attempt in self.attempts.get(mutant.name, [])]

    def sample(self) -> list[Mutant]:
        """The next mutant of the draw replaces one that turns out not to compile."""
        viable = [mutant for mutant in self.mutants if Verdict.UNVIABLE not in self.verdicts(mutant)]
        return viable[: self.sample_size]

    def is_unexplained(self, mutant: Mutant) -> bool:
        return self.verdicts(mutant)[-1:] == [Verdict.SURVIVED] and mutant.name not in self.equivalent

    def is_due(self, mutant: Mutant) -> bool:
        if mutant.name not in self.attempts:
            return True
        return self.is_unexplained(mutant) and self.attempts[mutant.name][-1].version != self.version

    def due(self) -> list[Mutant]:
        return list(filter(self.is_due, self.sample()))

    def failures(self) -> list[str]:
        survivors = [mutant for mutant in self.sample() if self.is_unexplained(mutant) and not self.is_due(mutant)]
        failures = [f"Survived, in line {mutant.start.line}: {mutant.name}" for mutant in survivors]
        names = {mutant.name for mutant in self.mutants}
        return failures + [f"Listed as equivalent, but no longer exists: {name}" for name in self.equivalent if name not in names]

    def row(self, label: str, mutants: list[Mutant]) -> str:
        first = [self.verdicts(mutant)[0] for mutant in mutants]
        alive = [mutant for mutant in mutants if self.verdicts(mutant)[-1] == Verdict.SURVIVED]
        unexplained = sum(map(self.is_unexplained, alive))
        killed_later = first.count(Verdict.SURVIVED) - len(alive)
        at_first = [first.count(Verdict.KILLED_BY_TESTS), first.count(Verdict.KILLED_BY_SIMULATION)]
        figures = [len(mutants), *at_first, killed_later, len(alive) - unexplained, unexplained]
        return f"| {label} | {' | '.join(map(str, figures))} |"

    def summary(self) -> str:
        checked = [mutant for mutant in self.sample() if self.verdicts(mutant)]
        lines = ["| Area | Mutants | Killed by tests | Killed by simulation | Killed later | Equivalent | Unexplained |"]
        lines.append("|---" + "|--:" * 6 + "|")
        lines += [self.row(area.name, [mutant for mutant in checked if mutant.area == area]) for area in AREAS]
        lines += [self.row("All", checked), ""]
        killed = sum(self.verdicts(mutant)[0] != Verdict.SURVIVED for mutant in checked)
        lines += [f"- {failure}" for failure in self.failures()]
        lines.append(f"- Of {len(self.mutants):,} possible mutants, {len(checked)} were checked, and {killed} died at the first attempt.")
        return "\n".join([*lines, f"- {len(self.due())} left to check", ""])
