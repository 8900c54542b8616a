"""Commands, processes and waiting, for all parts. A test that fails shows the ends of its logs."""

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
    sys.exit("these tests change mounts and networks: start them by run.sh, which gives them their own")

HERE = Path(__file__).resolve().parent
DEPLOY = HERE.parent.parent / "deploy"
BUILT = Path(os.environ["BUILT"])
SCRATCH = Path(os.environ["SCRATCH"])
READY = "ready to serve client requests"
# Seconds. Only a test that fails waits so long.
PATIENCE = 90


def need(*programs: str) -> None:
    if missing := [program for program in programs if not shutil.which(program)]:
        sys.exit(f"missing: {', '.join(missing)}")


def run(*words: object, given: str = "", fails: bool | None = False) -> str:
    """All that a command prints. With `fails=None` it may end either way."""
    command = [str(word) for word in words]
    done = subprocess.run(
        command, input=given, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=PATIENCE, check=False
    )
    assert fails in (None, done.returncode != 0), f"exit {done.returncode}: {' '.join(command)}\n{done.stdout}"
    return done.stdout.strip()


def ctl(*words: object, given: str = "") -> str:
    return run("detcdctl", "--dial-timeout=30s", "--command-timeout=30s", *words, given=given)


def until(what: str, holds: Callable[[], object]) -> None:
    end = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < end, f"waited in vain until {what}"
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
    def __init__(self, *words: object) -> None:
        self.file = directory() / "log"
        with self.file.open("w") as log:
            self.child = subprocess.Popen([str(word) for word in words], stdout=log, stderr=log, cwd=self.file.parent)

    def log(self) -> str:
        return self.file.read_text(errors="replace")

    def runs(self) -> bool:
        return self.child.poll() is None

    def says(self, text: str) -> None:
        until(f"the log has {text!r}", lambda: text in self.log() or not self.runs())
        assert text in self.log(), f"exit {self.child.returncode} without {text!r}"

    def inner(self) -> list[int]:
        """The children: of `unshare`, process 1 of its namespace."""
        return [int(pid) for pid in run("pgrep", "-P", self.child.pid, fails=None).split()]

    def exit(self, seconds: float = PATIENCE) -> int:
        return self.child.wait(seconds)

    def kill(self) -> None:
        if self.runs():
            # These two end after their child, so the next test finds the ports free.
            is_namespace = Path(f"/proc/{self.child.pid}/comm").read_text() in ("unshare\n", "nsenter\n")
            os.kill((is_namespace and self.inner() or [self.child.pid])[0], 9)
            self.exit()


class Test(unittest.TestCase):
    def run(self, result: unittest.TestResult | None = None) -> unittest.TestResult:
        assert result
        self.processes: list[Process] = []
        need("pgrep")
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

    def start(self, *words: object) -> Process:
        self.processes.append(Process(*words))
        return self.processes[-1]
