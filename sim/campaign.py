"""Divides a campaign's time among simulator seeds, mutants and fuzz targets. `make campaign` runs it.

Each finished job is a line in the commit's ledger. The next job and the summary follow from that ledger alone, so an
interrupted campaign loses only its running jobs.
"""

import argparse
import contextlib
import dataclasses
import fcntl
import hashlib
import json
import os
import re
import resource
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path

# The relative time of each track. The time of a finished track goes to the others.
SHARES = {"swarm": 30, "liveness": 10, "kinds": 10, "scenarios": 5, "mutants": 15, "random-mutants": 15, "fuzz": 30}
KINDS = ["engine", "cluster", "users", "services", "auto", "server"]
# The test of each scenario, and the variable for its number of seeds.
SCENARIOS = {
    "liveness": ("sick_minority", "LIVENESS"),
    "overload": ("overload_costs", "OVERLOAD"),
    "backup": ("backup_keeps", "BACKUPS"),
    "recovery": ("recovery_loses", "RECOVERIES"),
    "twin": ("drawn_situations", "TWINS"),
}
# The tests that inject their own mutants.
SCRIPTED = Path(__file__).with_name("scripted-mutants.txt").read_text().split()
RANDOM_MUTANTS = ["env", "PYTHONPATH=sim", sys.executable, "-B", "-m", "random_mutants"]
# What the simulator and the fuzzers are built from, and the tests that random mutants face.
CODE = ["Cargo.toml", "Cargo.lock", "core", "ctl", "io", "proto", "server", "sim", "fuzz"]
CODE += ["tests/scripts", "tests/src", "tests/tests", ":!*.md"]
SEEDS_PER_JOB = 30
# A short first round reaches every target. Later ones are long, because each begins by replaying the corpus.
FIRST_FUZZ_SECONDS = 30
FUZZ_SECONDS = 300
# The hardest mutants take about a tenth of this.
MUTANT_SEEDS_MAX = 6000
# The mutants of a job share its builds and most of its test runs, so a job is large and long.
RANDOM_MUTANTS_PER_JOB = 100
RANDOM_MUTANTS_TIMEOUT_SECONDS = 3 * 3600
JOB_TIMEOUT_SECONDS = 1800
# The time between SIGTERM and SIGKILL.
KILL_DELAY_SECONDS = 30


@dataclasses.dataclass
class Job:
    track: str
    name: str
    seed: int
    # CPU time, so that a busy machine does not inflate the core-hours.
    seconds: float = 0
    # Seeds, or new fuzz inputs.
    count: int = 0
    virtual_seconds: int = 0
    unreached: list[str] | None = None
    is_found: bool = False
    is_failed: bool = False
    # Whether this job has checked the last of the random mutants.
    is_last: bool = False
    # A fuzzer's time limit. For other jobs, it is only the scheduler's estimate.
    planned_seconds: int = FIRST_FUZZ_SECONDS

    @property
    def log(self) -> str:
        return f"{self.track}-{self.name}-{self.seed}.log"

    def command(self, directory: Path) -> list[str]:
        simulator, scenarios = str(directory / "detcd-sim"), str(directory / "scenarios")
        seeds = ["--seed", str(self.seed), "--count", str(SEEDS_PER_JOB)]
        if self.track == "fuzz":
            return ["env", f"FUZZERS={directory / 'fuzzers'}", "fuzz/run.sh", self.name, str(self.planned_seconds)]
        if self.track == "random-mutants":
            return [*RANDOM_MUTANTS, "--ledger", str(directory / "random-mutants.jsonl"), "--limit", str(RANDOM_MUTANTS_PER_JOB)]
        if self.name in SCRIPTED:
            return [scenarios, self.name]
        if self.track == "mutants":
            kind, mutant = self.name.split(".")
            return [simulator, "--kind", kind, "--mutant", mutant, "--searches", "1", "--scoreboard", os.devnull, *seeds]
        if self.name in SCENARIOS:
            test, variable = SCENARIOS[self.name]
            return ["env", f"SEED={self.seed}", f"{variable}={SEEDS_PER_JOB}", scenarios, test]
        return [simulator, "--kind", self.name, "--check-determinism", *seeds]

    def finish(self, status: int, output: str) -> None:
        """A job passes only if its output shows that it ran. A test filter that matches nothing also exits with 0."""

        def number(pattern: str) -> int:
            match = re.search(pattern, output, re.MULTILINE)
            return int(match[1]) if match else 0

        self.count = SEEDS_PER_JOB
        if self.track == "fuzz":
            self.count = number(r"number_of_executed_units: (\d+)")
            self.is_failed = status != 0 or self.count == 0
            self.count = max(0, self.count - number(r"^#(\d+)\s+INITED"))
        elif self.track == "random-mutants":
            self.count = len(re.findall(r"^(?:killed_by_\w+|survived): ", output, re.MULTILINE))
            self.is_failed = status != 0 or "left to check" not in output
            self.is_last = "- 0 left to check" in output
        elif self.track == "mutants" and self.name not in SCRIPTED:
            self.count = number(r"\| (\d+) \|") or SEEDS_PER_JOB
            self.is_found = "1 found, 0 missed" in output
            self.is_failed = not self.is_found and "0 found, 1 missed" not in output
        else:
            self.is_failed = status != 0 or number(r"(\d+) passed") == 0
            self.virtual_seconds = number(r"^(\d+) virtual seconds and")
            if marks := re.search(r"not reached: \[(.*)\]", output):
                self.unreached = re.findall(r"\w+", marks[1])
            if self.name in SCRIPTED:
                self.count, self.is_found = 0, not self.is_failed


@dataclasses.dataclass
class Campaign:
    # The names within each track.
    plan: dict[str, list[str]]
    done: list[Job]

    def jobs(self, track: str, name: str | None = None) -> list[Job]:
        return [job for job in self.done if job.track == track and name in (None, job.name)]

    def is_missed(self, mutant: str) -> bool:
        jobs = self.jobs("mutants", mutant)
        return not any(job.is_found for job in jobs) and sum(job.count for job in jobs) >= MUTANT_SEEDS_MAX

    def next_job(self, running: list[Job]) -> Job | None:
        """Picks what has had the least of its share of the time."""

        def spent(track: str, name: str | None = None) -> float:
            started = [job for job in running if job.track == track and name in (None, job.name)]
            return seconds(self.jobs(track, name)) + sum(job.planned_seconds for job in started)

        def is_open(track: str, name: str) -> bool:
            if track == "random-mutants":
                # Its jobs share one clone of the code, and each would report an earlier survivor again.
                is_running = any(job.track == track for job in running)
                return not is_running and not any(job.is_last or job.is_failed for job in self.jobs(track))
            # A fuzzer would only find the same failure again.
            is_over = any(job.is_found or job.is_failed for job in self.jobs(track, name)) or self.is_missed(name)
            return track not in ("mutants", "fuzz") or not is_over

        for track in sorted(self.plan, key=lambda track: spent(track) / SHARES[track]):
            if names := [name for name in self.plan[track] if is_open(track, name)]:
                job = Job(track, min(names, key=lambda name: spent(track, name)), secrets.randbits(48))
                if track == "fuzz" and self.jobs(track, job.name):
                    job.planned_seconds = FUZZ_SECONDS
                return job
        return None

    def failures(self) -> list[str]:
        missed = [f"{name} was not found in {MUTANT_SEEDS_MAX:,} seeds" for name in self.plan.get("mutants", []) if self.is_missed(name)]
        return [job.log for job in self.done if job.is_failed] + missed

    def summary(self, commit: str) -> str:
        lines = [f"# Campaign of {commit}", "", f"Core-hours: {seconds(self.done) / 3600:.2f}", ""]
        lines += ["| Run | Core-minutes | Seeds or inputs | Simulated hours |", "|---|--:|--:|--:|"]
        for track in SHARES:
            names = sorted({*self.plan.get(track, []), *(job.name for job in self.jobs(track))})
            groups = {f"fuzz {name}" if track == "fuzz" else name: self.jobs(track, name) for name in names}
            for label, jobs in ({track: self.jobs(track)} if track == "mutants" and names else groups).items():
                hours = sum(job.virtual_seconds for job in jobs) / 3600
                simulated = f"{hours:.1f}" if hours else "-"
                lines.append(f"| {label} | {seconds(jobs) / 60:.1f} | {sum(job.count for job in jobs):,} | {simulated} |")
        unreached = [set(job.unreached) for job in self.done if job.unreached is not None]
        found = {job.name for job in self.done if job.is_found}
        lines += ["", f"- Marks never reached: {listed(set.intersection(*unreached)) if unreached else 'not measured'}"]
        lines.append(f"- Mutants found: {len(found - set(SCRIPTED))}, and those of {len(found & set(SCRIPTED))} scripted scenarios")
        if "mutants" in self.plan:
            lines.append(f"- Mutants not found yet: {listed(set(self.plan['mutants']) - found)}")
        return "\n".join([*lines, f"- Failures: {listed(self.failures())}", ""])


def seconds(jobs: list[Job]) -> float:
    return sum(job.seconds for job in jobs)


def listed(names: Iterable[str]) -> str:
    return ", ".join(sorted(names)) or "none"


def output_of(*command: str) -> str:
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True, errors="replace")
    if result.returncode != 0:
        sys.exit(f"`{shlex.join(command)}` failed with status {result.returncode}")
    return result.stdout.strip()


def current_commit() -> str:
    """The last commit that changed the code, so that a change to the manual does not restart a campaign.

    It has a hash of the uncommitted changes, so that one ledger never covers two versions.
    """
    changes = output_of("git", "diff", "HEAD", "--", *CODE)
    suffix = "-" + hashlib.sha256(changes.encode()).hexdigest()[:8] if changes else ""
    return output_of("git", "log", "-1", "--format=%h", "--abbrev=8", "--", *CODE) + suffix


def install(program: Path, destination: Path) -> None:
    """Replaces the file: an earlier copy cannot be overwritten while someone repeats a failure with it."""
    destination.unlink(missing_ok=True)
    shutil.copy(program, destination)


def build(directory: Path, tracks: list[str], profile: str) -> dict[str, list[str]]:
    """Copies the programs, so that later edits and builds do not change a running campaign. Returns its plan."""
    plan = {"swarm": ["swarm"], "liveness": ["liveness"], "kinds": KINDS, "scenarios": list(SCENARIOS)[1:]}
    if "fuzz" in tracks:
        if not shutil.which("cargo-fuzz"):
            sys.exit("fuzzing needs nightly and `cargo install --locked cargo-fuzz`; ONLY selects other tracks")
        output_of("cargo", "+nightly", "fuzz", "build", "--target-dir", "fuzz/target")
        plan["fuzz"] = sorted(path.stem for path in Path("fuzz/fuzz_targets").iterdir())
        (directory / "fuzzers").mkdir(exist_ok=True)
        for name in plan["fuzz"]:
            install(next(Path("fuzz/target").glob(f"*/release/{name}")), directory / "fuzzers" / name)
    if "random-mutants" in tracks:
        output_of(*RANDOM_MUTANTS, "--build")
        plan["random-mutants"] = ["random-mutants"]
    if set(tracks) - {"fuzz", "random-mutants"}:
        cargo = "cargo build -p detcd-sim --bins --test scenarios --target-dir target/sim --message-format json-render-diagnostics"
        messages = output_of("env", "RUSTFLAGS=--cfg madsim --cfg mutants", *cargo.split(), "--profile", profile)
        for message in map(json.loads, messages.splitlines()):
            if message.get("executable"):
                install(Path(message["executable"]), directory / message["target"]["name"])
        lists = {kind: output_of(str(directory / "detcd-sim"), "--kind", kind, "--list-mutants") for kind in KINDS if kind != "server"}
        plan["mutants"] = [f"{kind}.{name}" for kind, names in lists.items() for name in names.split()] + SCRIPTED
    return {track: plan[track] for track in tracks}


def read_ledger(path: Path) -> list[Job]:
    """Drops a last line that a crash has torn."""
    text = path.read_text()
    complete = text[: text.rfind("\n") + 1]
    os.truncate(path, len(complete))
    return [Job(**json.loads(line)) for line in complete.splitlines()]


def reaped_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def terminate(process: subprocess.Popen[bytes], is_forced: bool = False) -> None:
    """Signals the whole job: a fuzzer is the child of a script that cleans up after it."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL if is_forced else signal.SIGTERM)


def run(campaign: Campaign, directory: Path, core_seconds: float, cores: int) -> None:
    running: dict[subprocess.Popen[bytes], tuple[Job, float]] = {}
    try:
        while True:
            has_capacity = len(running) < cores and seconds(campaign.done) < core_seconds
            if has_capacity and (job := campaign.next_job([job for job, _ in running.values()])):
                with (directory / job.log).open("w") as log:
                    print(shlex.join(job.command(directory)), file=log, flush=True)
                    # In its own process group, a job does not see Ctrl-C, which would count as its failure. In its own
                    # session, it would also get a full share of the CPU despite `nice`.
                    process = subprocess.Popen(job.command(directory), stdout=log, stderr=log, preexec_fn=os.setpgrp)
                running[process] = (job, time.monotonic())
            if not running:
                return
            time.sleep(0.05)
            for process, (job, started) in list(running.items()):
                before = reaped_cpu_seconds()
                timeout = RANDOM_MUTANTS_TIMEOUT_SECONDS if job.track == "random-mutants" else JOB_TIMEOUT_SECONDS
                if (overdue := time.monotonic() - started - timeout) > 0:
                    terminate(process, is_forced=overdue > KILL_DELAY_SECONDS)
                if process.poll() is not None:
                    job.seconds = reaped_cpu_seconds() - before
                    del running[process]
                    record(job, process.returncode, directory)
                    campaign.done.append(job)
    finally:
        for process, (job, _) in running.items():
            terminate(process)
            # Only failures keep their logs.
            (directory / job.log).unlink(missing_ok=True)


def record(job: Job, status: int, directory: Path) -> None:
    log = directory / job.log
    job.finish(status, log.read_text(errors="replace"))
    with (directory / "ledger.jsonl").open("a") as ledger:
        print(json.dumps(dataclasses.asdict(job)), file=ledger)
    print(f"{job.track} {job.name}: {job.seconds:.0f} s" + (f", FAILED with status {status}: {log}" if job.is_failed else ""), flush=True)
    if not job.is_failed:
        log.unlink()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hours", type=float, required=True, help="the total for this commit, including earlier runs")
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--only", default="", help=f"a comma-separated list of {', '.join(SHARES)}")
    parser.add_argument("--profile", default="campaign")
    args = parser.parse_args()
    tracks = args.only.lower().replace(",", " ").split() or list(SHARES)
    if unknown := set(tracks) - set(SHARES):
        parser.error(f"unknown track {listed(unknown)}: use {listed(SHARES)}")
    if not args.only.strip() and not shutil.which("cargo-mutants"):
        print("skipping random-mutants, which needs `cargo install --locked cargo-mutants`", file=sys.stderr)
        tracks.remove("random-mutants")
    if not (args.hours > 0 and args.jobs > 0):
        parser.error("--hours and --jobs must be positive")
    commit = current_commit()
    directory = Path("target/campaigns", commit).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit("interrupted; the same command resumes"))
    with (directory / "ledger.jsonl").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"another campaign is running in {directory}")
        campaign = Campaign(build(directory, tracks, args.profile), read_ledger(directory / "ledger.jsonl"))
        try:
            run(campaign, directory, args.hours * 3600 * args.jobs, args.jobs)
        finally:
            (directory / "summary.md").write_text(campaign.summary(commit))
            print(f"{campaign.summary(commit)}\nThe summary, the seeds and the logs of failures are in {directory}")
    return 1 if campaign.failures() else 0


if __name__ == "__main__":
    sys.exit(main())
