"""A private clone of the repository, in which mutants are built and run."""

import contextlib
import dataclasses
import os
import re
import signal
import subprocess
import tempfile
import threading
import time
from pathlib import Path

POLL_SECONDS = 0.1
MEMORY_MAX_KIB = 6 << 20
# A deadlock uses no CPU time. It is assumed after this multiple of the CPU limit.
DEADLOCK_FACTOR = 5
# After this line, the simulator would go on to shrink the failed run.
FAILED_SEED = re.compile(r"^FAILED seed .*\n", re.MULTILINE)
SETTINGS = {
    # Every mutant faces the same random cases. A failing one is neither shrunk, nor saved to kill the next mutant.
    "PROPTEST_RNG_SEED": "1",
    "PROPTEST_MAX_SHRINK_ITERS": "0",
    "PROPTEST_DISABLE_FAILURE_PERSISTENCE": "1",
    "RUST_BACKTRACE": "0",
    # Mutants leave variables unused, and offend Clippy.
    "CARGO_BUILD_WARNINGS": "warn",
    "RUSTC_WORKSPACE_WRAPPER": "",
    # The simulator runs so briefly that full optimization would cost time.
    "CARGO_PROFILE_SIM_OPT_LEVEL": "1",
    "CARGO_PROFILE_SIM_DEBUG": "none",
    "CARGO_PROFILE_DEV_DEBUG": "none",
    "CARGO_INCREMENTAL": "1",
    "CARGO_TARGET_DIR": "target",
}


class CheckError(Exception):
    """A failure that says nothing about a mutant."""


@dataclasses.dataclass
class Clone:
    tree: Path
    is_stopping: threading.Event = dataclasses.field(default_factory=threading.Event)

    def check_out(self, commit: str) -> None:
        if not (self.tree / ".git").exists():
            subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ".", self.tree], check=True)
        self.git("checkout", "--quiet", "--force", "--detach", commit)
        self.revert()

    def git(self, *arguments: str) -> None:
        subprocess.run(["git", "-C", self.tree, *arguments], check=True)

    def revert(self) -> None:
        self.git("checkout", "--quiet", "--", ".")
        self.git("clean", "--quiet", "--force", "-d")

    def run_limited(self, command: str, cpu_seconds: float) -> tuple[bool, str]:
        """A mutant may loop or allocate without end. The limit is on CPU time, so that a busy machine kills none."""
        limits = f"ulimit -c 0; ulimit -t {round(cpu_seconds)}; ulimit -d {MEMORY_MAX_KIB}"
        return self.run(f"{limits}; {command}", DEADLOCK_FACTOR * cpu_seconds)

    def run(self, command: str, wall_seconds: float = float("inf")) -> tuple[bool, str]:
        """Returns whether the command succeeded, and its output."""
        deadline = time.monotonic() + wall_seconds
        # A killed test leaves its temporary files behind.
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
            log = Path(directory) / "log"
            environment = os.environ | SETTINGS | {"TMPDIR": directory}
            with log.open("w") as file:
                process = subprocess.Popen(command, shell=True, cwd=self.tree, env=environment, stdout=file, stderr=file, process_group=0)
            try:
                while process.poll() is None and time.monotonic() < deadline and not FAILED_SEED.search(log.read_text(errors="replace")):
                    if self.is_stopping.is_set():
                        raise CheckError("interrupted")
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        process.wait(POLL_SECONDS)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
            return process.returncode == 0, log.read_text(errors="replace")
