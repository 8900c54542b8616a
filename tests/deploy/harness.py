"""Shared helpers for commands, processes and polling. A failing test prints the tail of each process's log."""

import http.client
import os
import shutil
import subprocess
import sys
import tempfile
import time
import unittest
from collections.abc import Callable
from pathlib import Path

if os.getpid() != 1 or "SCRATCH" not in os.environ:
    sys.exit("these tests change mounts and networks: start them with run.sh, which isolates them in namespaces")

HERE = Path(__file__).resolve().parent
DEPLOY = HERE.parent.parent / "deploy"
BUILT = Path(os.environ["BUILT"])
SCRATCH = Path(os.environ["SCRATCH"])
READY = "ready to serve client requests"
# In seconds. Only a failing test waits this long.
TIMEOUT = 90


def require(*programs: str) -> None:
    if missing := [program for program in programs if not shutil.which(program)]:
        sys.exit(f"missing: {', '.join(missing)}")


def run(*args: object, stdin: str = "", fails: bool | None = False) -> str:
    """Run a command and return its stdout and stderr. With `fails=None`, any exit status is accepted."""
    command = [str(arg) for arg in args]
    result = subprocess.run(
        command, input=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT, check=False
    )
    assert fails in (None, result.returncode != 0), f"exit {result.returncode}: {' '.join(command)}\n{result.stdout}"
    return result.stdout.strip()


def ctl(*args: object, stdin: str = "") -> str:
    return run("detcdctl", "--dial-timeout=30s", "--command-timeout=30s", *args, stdin=stdin)


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)


def is_ok(host: str, port: int, path: str, seconds: float = 10) -> bool:
    connection = http.client.HTTPConnection(host, port, timeout=seconds)
    try:
        connection.request("GET", path)
        return connection.getresponse().status == 200
    except OSError:
        return False
    finally:
        connection.close()


def directory() -> Path:
    return Path(tempfile.mkdtemp(dir=SCRATCH))


class Process:
    def __init__(self, *args: object) -> None:
        self.file = directory() / "log"
        with self.file.open("w") as log:
            self.child = subprocess.Popen([str(arg) for arg in args], stdout=log, stderr=log, cwd=self.file.parent)

    def log(self) -> str:
        return self.file.read_text(errors="replace")

    def is_running(self) -> bool:
        return self.child.poll() is None

    def wait_for_log(self, text: str) -> None:
        wait_until(f"the log has {text!r}", lambda: text in self.log() or not self.is_running())
        assert text in self.log(), f"exit {self.child.returncode} without {text!r}"

    def child_pids(self) -> list[int]:
        """For `unshare`, the only child is PID 1 of the new namespace."""
        return [int(pid) for pid in run("pgrep", "-P", self.child.pid, fails=None).split()]

    def wait(self, seconds: float = TIMEOUT) -> int:
        return self.child.wait(seconds)

    def kill(self) -> None:
        if self.is_running():
            # unshare and nsenter exit after their child, so killing the child frees the ports for the next test.
            is_namespace = Path(f"/proc/{self.child.pid}/comm").read_text() in ("unshare\n", "nsenter\n")
            os.kill((is_namespace and self.child_pids() or [self.child.pid])[0], 9)
            self.wait()


class Test(unittest.TestCase):
    def run(self, result: unittest.TestResult | None = None) -> unittest.TestResult:
        assert result
        self.processes: list[Process] = []
        require("pgrep")
        os.umask(0o022)
        run("ip", "link", "set", "lo", "up")
        before = len(result.failures + result.errors)
        super().run(result)
        for process in reversed(self.processes):
            if len(result.failures + result.errors) > before:
                print(f"-- {process.child.args!r}", *process.log().splitlines()[-15:], sep="\n", file=sys.stderr)
            process.kill()
        return result

    def __str__(self) -> str:
        return self.id().rpartition(".test_")[2].replace("_", " ")

    def start(self, *args: object) -> Process:
        self.processes.append(Process(*args))
        return self.processes[-1]
