"""A release of the chart in a namespace of its own, on the node of node/node.sh."""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import unittest
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

from load import ERRORS, Load

if socket.gethostname() != "node" or "STATE" not in os.environ:
    sys.exit("these tests delete pods and volumes: start them with run.sh, which gives them a node of their own")

ROOT = Path(__file__).resolve().parents[2]
STATE = Path(os.environ["STATE"])
# In seconds. Only a failing test waits this long.
TIMEOUT = 420
# Nine members must fit on a small node.
SMALL = "resources.requests.cpu=10m,resources.requests.memory=32Mi"


def manual(page: str, heading: str, language: str = "sh") -> list[str]:
    """The code blocks of one section."""
    section = (ROOT / "docs" / page).read_text().split(f"# {heading}\n")[1].split("\n#")[0]
    return re.findall(rf"```{language}\n(.*?)\s*```", section, re.DOTALL)


def wait(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(3)


class ReleaseTest(unittest.TestCase):
    def setUp(self) -> None:
        self.namespace = f"t{uuid.uuid4().hex[:6]}"
        self.files = Path(tempfile.mkdtemp(dir=STATE))
        (self.files / "deploy").symlink_to(ROOT / "deploy")
        shutil.copy(os.environ["KUBECONFIG"], self.files / "config")
        self.sh(f"kubectl config set-context --current --namespace={self.namespace}")
        self.sh(f"kubectl create namespace {self.namespace}")
        self.sh(f"kubectl label namespace {self.namespace} pod-security.kubernetes.io/enforce=restricted")
        self.addCleanup(self.sh, f"kubectl delete namespace {self.namespace} --wait=false")
        self.addCleanup(self.sh, f"kubectl logs -l app.kubernetes.io/name --prefix --tail=200 >../log/{self.id()} || :")
        self.load = Load()
        self.addCleanup(self.load.stop)

    def sh(self, script: str, stdin: str = "", fails: bool = False) -> str:
        """Run commands as an operator in a checkout would, and return all output."""
        command = ["env", f"KUBECONFIG={self.files}/config", "bash", "-ec", f"exec 2>&1; {script}"]
        result = subprocess.run(command, cwd=self.files, input=stdin, capture_output=True, text=True, timeout=TIMEOUT)
        assert fails == (result.returncode != 0), f"exit {result.returncode}: {script}\n{result.stdout}"
        return result.stdout

    def get(self, name: str) -> Any:
        return json.loads(self.sh(f"kubectl get {name} -o json"))

    def upgrade(self, values: str, fails: bool = False) -> str:
        command = f"helm upgrade --install detcd deploy/chart --reuse-values --set {SMALL} --set {values}"
        return self.sh(command, fails=fails)

    def service(self) -> str:
        return str(self.get("service/detcd")["spec"]["clusterIP"])

    def install(self, size: int, values: str = "clusterSize=0") -> dict[str, str]:
        self.upgrade(f"replicas={size},{values}")
        self.load.start(self.service())
        return self.settle(size)

    def ready_addresses(self) -> list[str]:
        pods = self.get("pods -l app.kubernetes.io/component=member")["items"]
        statuses = [pod["status"] for pod in pods if "deletionTimestamp" not in pod["metadata"]]
        return [status["podIP"] for status in statuses if status.get("containerStatuses", [{}])[0].get("ready")]

    def wait_for_writes(self) -> None:
        count = len(self.load.acknowledged) + 20
        wait("writes succeed", lambda: len(self.load.acknowledged) > count or not self.load.writers)

    def wait_for_log(self, ordinal: int, text: str) -> None:
        wait(f"pod {ordinal} logs {text}", lambda: text in self.sh(f"kubectl logs detcd-{ordinal} || :"))

    def settle(self, size: int) -> dict[str, str]:
        """Wait for `size` ready voters and further writes, and check each voter's data. Returns the IDs by name."""
        members: list[Any] = []

        def is_settled() -> bool:
            if len(addresses := self.ready_addresses()) != size:
                return False
            try:
                members[:] = self.load.post(addresses[0], "cluster/member/list", {})["members"]
            except ERRORS:
                return False
            return len(members) == size and all(map(self.load.verify, addresses))

        self.wait_for_writes()
        wait(f"there are {size} ready voters", is_settled)
        print(f"[{size} members, {len(self.load.acknowledged)} writes]", end=" ", file=sys.stderr, flush=True)
        return {member["name"]: member["ID"] for member in members}

    def volume(self, claim: str) -> Path:
        return STATE / "volumes" / str(self.get(f"pvc/{claim}")["metadata"]["uid"]) / "volume"

    def create_claim(self, name: str) -> Path:
        spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
        claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}
        self.sh("kubectl create -f -", json.dumps(claim))
        wait("the volume exists", self.volume(name).exists)
        return self.volume(name)

    def lose_volumes(self, *ordinals: int) -> None:
        self.delete(" ".join(f"pvc/data-detcd-{n} pod/detcd-{n}" for n in ordinals))

    def delete(self, names: str) -> None:
        """Wait by UID. kubectl can wait forever for an object that was recreated under its name."""
        command = f"kubectl get {names} --ignore-not-found --no-headers -o custom-columns=:metadata.uid"
        old = set(self.sh(command).split())
        self.sh(f"kubectl delete --wait=false {names}")
        wait(f"{names} are deleted", lambda: old.isdisjoint(self.sh(command).split()))

    def detach(self, *ordinals: int) -> None:
        """Replace these pods with ones that cannot mount their volumes."""
        for path in (self.volume(f"data-detcd-{n}") for n in ordinals):
            path.rename(path.with_name("detached"))
        self.delete(" ".join(f"pod/detcd-{n}" for n in ordinals))

    def attach(self, *ordinals: int) -> None:
        for path in (self.volume(f"data-detcd-{n}") for n in ordinals):
            path.with_name("detached").rename(path)

    def wait_for_outage(self) -> None:
        wait("no pod is ready", lambda: not self.ready_addresses())

    def recover(self, answer: str = "y") -> str:
        [command] = manual("disaster-recovery.md", "With the Helm chart")
        return self.sh(command, f"{answer}\n" * 3, fails=answer != "y")
