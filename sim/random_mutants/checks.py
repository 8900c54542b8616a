"""The tests and simulations that a mutant faces, and how they are built."""

import dataclasses
import json
import re
import shlex
from pathlib import Path
from typing import Any

from .clone import CheckError, Clone
from .draw import AREAS, Mutant
from .ledger import Verdict

SEEDS_PER_KIND = 40


@dataclasses.dataclass(frozen=True)
class Case:
    """One test or one seed."""

    name: str
    command: str


@dataclasses.dataclass(frozen=True)
class CompilerError:
    code: str
    # The files and lines that the message or one of its notes points at.
    lines: frozenset[tuple[str, int]]


class BuildError(CheckError):
    def __init__(self, errors: list[CompilerError], text: str) -> None:
        super().__init__(text)
        self.errors = errors


def lines_in(message: Any) -> set[tuple[str, int]]:
    """Searches a part of rustc's JSON, including notes and macro expansions."""
    if isinstance(message, list):
        return {line for part in message for line in lines_in(part)}
    if not isinstance(message, dict):
        return set()
    own = {(message["file_name"], message["line_start"])} if "file_name" in message else set()
    return own | lines_in(list(message.values()))


@dataclasses.dataclass(frozen=True)
class Check:
    # The verdict on a mutant that fails this check.
    verdict: Verdict
    cargo: str
    # The CPU time of a case on the unchanged code is far below this.
    seconds_max: int
    # A pattern of the names of its tests.
    tests: str = ""
    # If set, the cases are seeds of this kind of simulation.
    kind: str = ""

    def build(self, clone: Clone) -> list[Case]:
        is_built, output = clone.run(f"{self.cargo} --locked --message-format json")
        records = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
        if not is_built:
            # Only the compiler's diagnostics point at source code. A full disk or a killed compiler is no verdict.
            messages = [record["message"] for record in records if record["reason"] == "compiler-message"]
            messages = [message for message in messages if message["level"] == "error" and message["spans"]]
            if not messages:
                raise CheckError(f"`{self.cargo}` failed without a compiler error:\n{output[-2000:]}")
            errors = [CompilerError((message["code"] or {}).get("code", ""), frozenset(lines_in(message))) for message in messages]
            raise BuildError(errors, "".join(message["rendered"] for message in messages))
        programs = [record for record in records if record.get("executable")]
        cases = [case for program in programs for case in self.cases_of(program, clone)]
        if not cases:
            raise CheckError(f"`{self.cargo}` built no test that matches `{self.tests}`")
        return cases

    def cases_of(self, program: dict[str, Any], clone: Clone) -> list[Case]:
        path = shlex.quote(program["executable"])
        if self.kind:
            seeds = range(1, SEEDS_PER_KIND + 1) if not program["profile"]["test"] else []
            return [Case(f"{self.kind} seed {seed}", f"{path} --kind {self.kind} --seed {seed} --count 1") for seed in seeds]
        if not program["profile"]["test"]:
            return []
        command = f"cd {shlex.quote(str(Path(program['manifest_path']).parent))}; {path}"
        names = re.findall(r"^(\S+): test$", clone.run(f"{command} --list")[1], re.MULTILINE)
        return [Case(name, f"{command} --exact {name}") for name in names if re.match(self.tests, name)]


# One selection of packages, because another one would change the features of the dependencies and rebuild them.
BEYOND_CORE = "cargo test --no-run --profile test-quick -p detcd-tests -p detcd-io -p detcd-services"
SIMULATOR = "RUSTFLAGS='--cfg madsim' cargo build --profile sim --target-dir target/sim -p detcd-sim --bins --test scenarios"

CORE_TESTS = Check(Verdict.KILLED_BY_TESTS, "cargo test --no-run -p detcd-core --lib --test engine", 120)
SCRIPTS = Check(Verdict.KILLED_BY_TESTS, f"{BEYOND_CORE} --test workspace", 120, tests="raft_|apply_")
OTHER_TESTS = Check(Verdict.KILLED_BY_TESTS, f"{BEYOND_CORE} --lib", 120)
SEEDS = {kind: Check(Verdict.KILLED_BY_SIMULATION, SIMULATOR, 120, kind=kind) for area in AREAS for kind in area.kinds}
SCENARIOS = {name: Check(Verdict.KILLED_BY_SIMULATION, SIMULATOR, 600, tests=f"{name}::") for area in AREAS for name in area.scenarios}
# The cheapest comes first.
CHECKS = [CORE_TESTS, SCRIPTS, OTHER_TESTS, *SEEDS.values(), *SCENARIOS.values()]


def checks_for(mutant: Mutant) -> list[Check]:
    tests = [CORE_TESTS, SCRIPTS, OTHER_TESTS] if mutant.package == "detcd-core" else [OTHER_TESTS]
    return tests + [SEEDS[kind] for kind in mutant.area.kinds] + [SCENARIOS[name] for name in mutant.area.scenarios]
