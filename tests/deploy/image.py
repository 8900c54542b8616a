"""Runs the image's files in namespaces, as the last stage of the Containerfile says."""

import json
import os
import signal
from dataclasses import dataclass, field
from pathlib import Path

from cgroups import Limits
from harness import BUILT, DEPLOY, HERE, PATIENCE, Process, Test, directory, need, run

need("nsenter", "setpriv", "strip")
STAGE = (DEPLOY / "Containerfile").read_text().rpartition("FROM scratch\n")[2]
IMAGE = dict(line.split(" ", 1) for line in STAGE.splitlines() if line[:1].isupper())
ROOT = directory() / "root"
run(DEPLOY / "image-root.sh", BUILT, ROOT)


def volume(owner: str, mode: int) -> Path:
    made = directory()
    run("chown", owner, made)
    made.chmod(mode)
    return made


@dataclass
class Container:
    volume: Path
    mount_point: str = IMAGE["VOLUME"]
    user: str = IMAGE["USER"]
    arguments: list[str] = field(default_factory=lambda: json.loads(IMAGE["CMD"]))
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
        words: list[object] = []
        for cgroup in (self.limits.memory, self.limits.cpu) if self.limits else ():
            words += ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', cgroup]
        words += ["nsenter", f"--net={self.network}", "unshare", "--mount", "--pid", "--kill-child"]
        words += [HERE / "enter-image.sh", ROOT, etc, self.volume, self.mount_point, self.user, variables]
        return test.start(*words, *json.loads(IMAGE["ENTRYPOINT"]), *self.arguments)


def stop(container: Process, by: int = signal.SIGTERM, seconds: float = PATIENCE) -> None:
    os.kill(container.inner()[0], by)
    assert container.exit(seconds) == 0, f"exit {container.child.returncode}"
