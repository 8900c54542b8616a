"""Runs the image's root file system in namespaces, with the settings from the Containerfile's last stage."""

import json
import os
import signal
from dataclasses import dataclass, field
from pathlib import Path

from cgroups import Limits
from harness import BUILT, DEPLOY, HERE, TIMEOUT, Process, Test, directory, require, run

require("nsenter", "setpriv", "strip")
STAGE = (DEPLOY / "Containerfile").read_text().rpartition("FROM scratch\n")[2]
IMAGE = dict(line.split(" ", 1) for line in STAGE.splitlines() if line[:1].isupper())
ROOT = directory() / "root"
run(DEPLOY / "image-root.sh", BUILT, ROOT)


def volume(owner: str, mode: int) -> Path:
    path = directory()
    run("chown", owner, path)
    path.chmod(mode)
    return path


@dataclass
class Container:
    volume: Path
    mount_point: str = IMAGE["VOLUME"]
    user: str = IMAGE["USER"]
    arguments: list[str] = field(default_factory=lambda: list(json.loads(IMAGE["CMD"])))
    variables: dict[str, str] = field(default_factory=dict)
    limits: Limits | None = None
    network: Path = Path("/proc/self/ns/net")
    hosts: str = ""
    resolver: str = ""

    def start(self, test: Test) -> Process:
        etc = directory()
        (etc / "hosts").write_text(f"127.0.0.1 localhost\n{self.hosts}\n")
        (etc / "resolv.conf").write_text(self.resolver)
        variables = " ".join([IMAGE["ENV"], *map("=".join, self.variables.items())])
        args: list[object] = []
        for cgroup in (self.limits.memory, self.limits.cpu) if self.limits else ():
            args += ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', cgroup]
        args += ["nsenter", f"--net={self.network}", "unshare", "--mount", "--pid", "--kill-child"]
        args += [HERE / "enter-image.sh", ROOT, etc, self.volume, self.mount_point, self.user, variables]
        return test.start(*args, *json.loads(IMAGE["ENTRYPOINT"]), *self.arguments)


def stop(container: Process, signum: int = signal.SIGTERM, seconds: float = TIMEOUT) -> None:
    os.kill(container.child_pids()[0], signum)
    assert container.wait(seconds) == 0, f"exit {container.child.returncode}"
