"""Applies one mutant to a private clone of the repository, and runs checks until one of them fails."""

import contextlib
import dataclasses
import os
import re
import signal
import subprocess
import threading
import time
from pathlib import Path

from .draw import Area, Mutant
from .ledger import Verdict

SEEDS_PER_KIND = 40
# These tests take minutes without optimization, and cover only admission.
OVERLOAD_MODELS = "overload::tests::models::"
# A mutant may loop or allocate without end. A check may use this multiple of its time on the unchanged code, plus a
# margin. The limit is on CPU time, so that a busy machine kills no mutant.
TIME_FACTOR = 3
TIME_MARGIN_SECONDS = 20
MEMORY_MAX_KIB = 6 << 20
# A deadlock uses no CPU time. It is assumed after this multiple of the CPU limit.
DEADLOCK_FACTOR = 5
BASELINE_SECONDS_MAX = 1800
POLL_SECONDS = 0.1
# A check stops at its first failed test or seed.
FAILURE = re.compile(r"^test (\S+) \.\.\. FAILED$|^FAILED (seed .*)\n", re.MULTILINE)
PASSED = re.compile(r"\b[1-9]\d* passed")


class CheckError(Exception):
    """A failure that says nothing about a mutant."""


@dataclasses.dataclass(frozen=True)
class Check:
    # The verdict on a mutant that fails this check.
    verdict: Verdict
    build: str
    run: str


def unit_tests(targets: str, names: str = "", profile: str = "test-quick") -> Check:
    cargo = f"cargo test --locked --profile {profile} {targets}"
    return Check(Verdict.KILLED_BY_TESTS, f"{cargo} --no-run", f"{cargo} -- --test-threads 1 {names}")


def simulations(area: Area) -> list[Check]:
    cargo = "RUSTFLAGS='--cfg madsim' cargo {} --locked --profile sim --target-dir target/sim -p detcd-sim"
    build = cargo.format("build") + " --bin detcd-sim"
    seeds = f"--seed 1 --count {SEEDS_PER_KIND} --jobs 1"
    checks = [Check(Verdict.KILLED_BY_SIMULATION, build, f"target/sim/sim/detcd-sim --kind {kind} {seeds}") for kind in area.kinds]
    if area.scenarios:
        test = cargo.format("test") + " --test scenarios"
        modules = " ".join(f"{module}::" for module in area.scenarios)
        checks.append(Check(Verdict.KILLED_BY_SIMULATION, f"{test} --no-run", f"{test} -- --test-threads 1 {modules}"))
    return checks


def checks_for(mutant: Mutant) -> list[Check]:
    """The cheapest check comes first."""
    # One selection of packages, because another one would change the features of the dependencies and rebuild them.
    beyond_core = "-p detcd-tests -p detcd-io -p detcd-services"
    checks = []
    if mutant.package == "detcd-core":
        checks.append(unit_tests("-p detcd-core --lib --test engine", f"--skip {OVERLOAD_MODELS}"))
        if mutant.area.name == "admission":
            checks.append(unit_tests("-p detcd-core --lib", OVERLOAD_MODELS, profile="dev"))
        checks.append(unit_tests(f"{beyond_core} --test workspace", "raft_ apply_"))
    checks.append(unit_tests(f"{beyond_core} --lib"))
    return checks + simulations(mutant.area)


@dataclasses.dataclass
class Clone:
    """One worker's copy of the code, with its own build directory."""

    tree: Path
    is_stopping: threading.Event
    # How long each check takes on the unchanged code.
    baseline_seconds: dict[Check, float] = dataclasses.field(default_factory=dict)

    @property
    def log(self) -> Path:
        return self.tree.with_suffix(".log")

    def check_out(self, commit: str) -> None:
        if not (self.tree / ".git").exists():
            subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ".", self.tree], check=True)
        self.git("checkout", "--quiet", "--force", "--detach", commit)
        self.revert()

    def git(self, *arguments: str) -> None:
        subprocess.run(["git", "-C", self.tree, *arguments], check=True)

    def revert(self) -> None:
        """Also removes the failing cases that proptest has saved, which would help to kill the next mutant."""
        self.git("checkout", "--quiet", "--", ".")
        self.git("clean", "--quiet", "--force", "-d")

    def judge(self, mutant: Mutant, checks: list[Check]) -> tuple[Verdict, str]:
        """Returns the verdict, and the test or seed that killed the mutant."""
        file = self.tree / mutant.file
        mutated = mutant.applied_to(file.read_text())
        try:
            for check in checks:
                if check not in self.baseline_seconds:
                    self.revert()
                    self.baseline_seconds[check] = self.measure_baseline(check)
                # Writing the same text again would rebuild the crate.
                if file.read_text() != mutated:
                    file.write_text(mutated)
                if not self.builds(check):
                    return Verdict.UNVIABLE, ""
                if killer := self.failure(check, TIME_FACTOR * self.baseline_seconds[check] + TIME_MARGIN_SECONDS):
                    return check.verdict, killer
            return Verdict.SURVIVED, ""
        finally:
            self.revert()

    def build_baseline(self, check: Check) -> None:
        if not self.builds(check):
            raise CheckError(f"the unchanged code does not build; see {self.log}")

    def measure_baseline(self, check: Check) -> float:
        """A check that fails anyway would kill every mutant, and one that runs no test would kill none."""
        self.build_baseline(check)
        started = time.monotonic()
        if self.failure(check, BASELINE_SECONDS_MAX) or not PASSED.search(self.output()):
            raise CheckError(f"the unchanged code does not pass `{check.run}`; see {self.log}")
        return time.monotonic() - started

    def builds(self, check: Check) -> bool:
        if self.execute(check.build, wall_seconds=float("inf")) == 0:
            return True
        # Only the compiler's diagnostics point at source code. A full disk or a killed compiler is no verdict.
        if not re.search(r"^error.*\n *--> ", self.output(), re.MULTILINE):
            raise CheckError(f"`{check.build}` failed without a compiler error; see {self.log}")
        return False

    def failure(self, check: Check, cpu_seconds: float) -> str | None:
        limits = f"ulimit -c 0; ulimit -t {round(cpu_seconds)}; ulimit -d {MEMORY_MAX_KIB}"
        if self.execute(f"{limits}; {check.run}", DEADLOCK_FACTOR * cpu_seconds) == 0:
            return None
        if failed := FAILURE.search(self.output()):
            return failed[1] or failed[2]
        running = re.findall(r"^test (\S+) \.\.\. ", self.output(), re.MULTILINE)
        return f"crash or timeout in {running[-1] if running else check.run}"

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def execute(self, command: str, wall_seconds: float) -> int | None:
        """Returns the exit status, or None if the command was stopped at its first failure or after `wall_seconds`."""
        # Failing cases need no shrinking, and the simulator runs so briefly that full optimization would cost time.
        settings = {"PROPTEST_MAX_SHRINK_ITERS": "0", "CARGO_PROFILE_SIM_OPT_LEVEL": "1", "CARGO_PROFILE_SIM_DEBUG": "none"}
        # Each mutant is a small change, so an incremental build saves most of the time. The temporary files of a
        # killed test stay in the clone, where `revert` removes them.
        settings |= {"CARGO_INCREMENTAL": "1", "CARGO_TARGET_DIR": "target", "TMPDIR": str(self.tree / "tmp")}
        (self.tree / "tmp").mkdir(exist_ok=True)
        deadline = time.monotonic() + wall_seconds
        with self.log.open("w") as log:
            process = subprocess.Popen(command, shell=True, cwd=self.tree, env=os.environ | settings, stdout=log, stderr=log, process_group=0)
        try:
            while process.poll() is None:
                if self.is_stopping.wait(POLL_SECONDS):
                    raise CheckError("interrupted")
                if FAILURE.search(self.output()) or deadline < time.monotonic():
                    return None
            return process.returncode
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
