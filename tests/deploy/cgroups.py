"""Creates cgroups under the test's own cgroup, or under CGROUP. Existing ones are not changed. run.sh cleans up."""

import os
import tempfile
from pathlib import Path

from harness import SCRATCH, run


def child(controller: str = "") -> Path:
    """Create a child cgroup: in cgroup v1 if the controller is mounted there, otherwise in v2."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    own = {name: path for _, names, path in lines for name in names.split(",")}
    if controller and controller in own:
        parent = f"/sys/fs/cgroup/{controller}{own[controller]}"
    else:
        mount = run("findmnt", "--first-only", "-n", "-t", "cgroup2", "-o", "TARGET", fails=None)
        assert mount, "missing: a mount of cgroup2"
        parent = os.environ.get("CGROUP", mount + own[""])
        active = Path(parent, "cgroup.subtree_control").read_text().split()
        assert controller in ["", *active], f"missing: CGROUP=directory with {controller} in its cgroup.subtree_control"
    path = Path(tempfile.mkdtemp(prefix="detcd-test-", dir=parent))
    with (SCRATCH / "cgroups").open("a") as cleanup_list:
        print(path, file=cleanup_list)
    path.chmod(0o755)
    return path


def counter(file: Path, name: str) -> int:
    return int(dict(line.split() for line in file.read_text().splitlines())[name])


class Limits:
    """Memory and CPU limits, in Kubernetes notation: 128Mi, 500m."""

    def __init__(self, memory: str, cpu: str) -> None:
        size = int(memory[:-2]) << {"Mi": 20, "Gi": 30}[memory[-2:]]
        quota = int(cpu[:-1]) * 100 if cpu.endswith("m") else int(cpu) * 100_000
        self.memory = child("memory")
        self.is_unified = (self.memory / "memory.max").exists()
        self.cpu = self.memory if self.is_unified else child("cpu")
        (self.memory / ("memory.max" if self.is_unified else "memory.limit_in_bytes")).write_text(str(size))
        (self.memory / ("memory.swap.max" if self.is_unified else "memory.swappiness")).write_text("0")
        (self.cpu / ("cpu.max" if self.is_unified else "cpu.cfs_quota_us")).write_text(str(quota))

    def hit_memory_limit(self) -> bool:
        if self.is_unified:
            return counter(self.memory / "memory.events", "max") > 0
        peak, limit = (int((self.memory / f"memory.{name}_in_bytes").read_text()) for name in ("max_usage", "limit"))
        return peak >= limit

    def was_throttled(self) -> bool:
        return counter(self.cpu / "cpu.stat", "nr_throttled") > 0
