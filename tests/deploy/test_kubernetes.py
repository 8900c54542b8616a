"""Emulates the kubelet: three pods in separate network namespaces, with the manifests' args, probes and limits."""

import itertools
import re
import sys
from pathlib import Path

from cgroups import Limits
from harness import DEPLOY, Test, ctl, directory, is_ok, run, wait_until
from image import Container, stop, volume
from names import NameServer

try:
    import yaml
except ImportError:
    sys.exit("missing: PyYAML")

FILES = yaml.safe_load((DEPLOY / "kubernetes/kustomization.yaml").read_text())["resources"]
SPECS = {
    (manifest["kind"], manifest["metadata"]["name"]): manifest["spec"]
    for file in FILES
    for manifest in yaml.safe_load_all((DEPLOY / "kubernetes" / file).read_text())
}
SET = SPECS["StatefulSet", "detcd"]
POD = SET["template"]["spec"]
[CONTAINER] = POD["containers"]
PORTS = {port["name"]: port["containerPort"] for port in CONTAINER["ports"]}
NAMESPACE = "shop"
NODE = "192.0.2.1"
HOSTS = itertools.count(2)


def network(host: int) -> Path:
    file = directory() / "network"
    file.touch()
    inside = f"link add eth0 type veth peer pod{host} netns 1\naddress add 192.0.2.{host}/24 dev eth0\n"
    run("unshare", f"--net={file}", "ip", "-batch", "-", stdin=inside + "link set eth0 up\nlink set lo up\n")
    run("ip", "link", "set", f"pod{host}", "master", "node", "up")
    return file


def setUpModule() -> None:
    # Without a fixed MAC address, the bridge's address changes as pods are added and removed.
    run("ip", "link", "add", "node", "address", "02:00:00:00:00:01", "up", "type", "bridge")
    run("ip", "address", "add", f"{NODE}/24", "dev", "node")


def expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], text)


class Pod:
    """Every pod gets a new IP address, as in Kubernetes."""

    def __init__(self, test: Test, number: int, claim: Path | None, config_map: dict[str, str]) -> None:
        security = POD["securityContext"]
        self.host = next(HOSTS)
        self.address = f"192.0.2.{self.host}"
        self.name = f"detcd-{number}.{SET['serviceName']}.{NAMESPACE}.svc.cluster.local"
        self.endpoint = f"--endpoints={self.address}:{PORTS['client']}"
        self.claim = claim or volume(f"0:{security['fsGroup']}", 0o2775)
        if security.get("fsGroupChangePolicy") != "OnRootMismatch":
            run("chmod", "-R", "g+rwX", self.claim)
        fields = {"metadata.name": f"detcd-{number}", "metadata.namespace": NAMESPACE}
        variables = dict(config_map) if CONTAINER["envFrom"][0]["configMapRef"]["name"] == "detcd" else {}
        for variable in CONTAINER["env"]:
            value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            variables[variable["name"]] = expand(value, variables)
        search = f"{NAMESPACE}.svc.cluster.local svc.cluster.local cluster.local"
        self.process = Container(
            volume=self.claim,
            mount_point=CONTAINER["volumeMounts"][0]["mountPath"],
            user=f"{security['runAsUser']}:{security['runAsGroup']}",
            arguments=[expand(argument, variables) for argument in CONTAINER["args"]],
            variables=variables,
            limits=Limits(**CONTAINER["resources"]["limits"]),
            network=network(self.host),
            hosts=f"{self.address} {self.name} detcd-{number}",
            resolver=f"nameserver {NODE}\nsearch {search}\noptions ndots:5\n",
        ).start(test)

    def passes(self, kind: str) -> bool:
        assert self.process.is_running(), f"{self.name} has exited"
        probe = CONTAINER[f"{kind}Probe"]
        return is_ok(self.address, PORTS[probe["httpGet"]["port"]], probe["httpGet"]["path"], probe["timeoutSeconds"])

    def unplug(self) -> None:
        run("ip", "link", "delete", f"pod{self.host}")

    def delete(self) -> None:
        stop(self.process, seconds=POD["terminationGracePeriodSeconds"])
        self.unplug()


class Kubernetes(Test):
    def setUp(self) -> None:
        self.dns = NameServer(self, NODE)
        self.pods = [Pod(self, number, None, {}) for number in range(SET["replicas"])]

    def publish(self) -> None:
        self.dns.publish([f"--host-record={pod.name},{pod.address}" for pod in self.pods])

    def wait_until_ready(self) -> None:
        self.publish()
        wait_until("all pods are ready", lambda: all(pod.passes("readiness") for pod in self.pods))

    def test_pods_are_live_before_dns_resolves_and_ready_after(self) -> None:
        # This file assumes that all pods start in parallel and get DNS names before they are ready.
        headless = SPECS["Service", SET["serviceName"]]
        self.assertEqual(SET["podManagementPolicy"], "Parallel")
        self.assertEqual((headless["clusterIP"], headless["publishNotReadyAddresses"]), ("None", True))
        self.assertEqual(headless["selector"], SET["template"]["metadata"]["labels"])
        wait_until("all are live", lambda: all(pod.passes("startup") and pod.passes("liveness") for pod in self.pods))
        self.assertFalse(self.pods[0].passes("readiness"))
        self.wait_until_ready()

    def test_rolling_update_within_the_disruption_budget_keeps_serving(self) -> None:
        budget = SPECS["PodDisruptionBudget", "detcd"]
        self.assertEqual(budget["selector"], SET["selector"])
        self.assertLess(2 * budget["maxUnavailable"], SET["replicas"])
        self.wait_until_ready()
        for number, pod in enumerate(self.pods):
            pod.delete()
            wait_until(
                "the other pods are ready",
                lambda: all(p.passes("readiness") for p in self.pods if p.process.is_running()),
            )
            ctl(self.pods[number - 1].endpoint, "put", "updated", number)
            new = self.pods[number] = Pod(self, number, pod.claim, {})
            self.wait_until_ready()
            self.assertEqual(ctl(new.endpoint, "get", "updated"), f"updated\n{number}")
            self.assertNotIn("check file permission", new.process.log())

    def test_pod_stays_live_during_quorum_loss(self) -> None:
        self.wait_until_ready()
        for pod in self.pods[1:]:
            pod.unplug()
            pod.process.kill()
        self.assertFalse(self.pods[0].passes("readiness"))
        self.assertTrue(self.pods[0].passes("liveness"))
        self.pods[1:] = [Pod(self, number, pod.claim, {}) for number, pod in enumerate(self.pods) if number]
        self.wait_until_ready()

    def test_pod_that_lost_its_volume_cannot_start_until_it_is_re_added(self) -> None:
        self.wait_until_ready()
        first = self.pods[0].endpoint
        wait_until("all members have started", lambda: ctl(first, "member", "list").count("svc:2379") == 3)
        ctl(first, "put", "a", "1")
        [row] = [line.split(", ") for line in ctl(first, "member", "list").splitlines() if "detcd-2" in line]
        self.pods[2].delete()
        empty = self.pods[2] = Pod(self, 2, None, {})
        empty.process.wait_for_log("has already been bootstrapped")
        self.assertEqual(empty.process.wait(), 1)
        remove, add = ["remove", row[0]], ["add", "detcd-2", f"--peer-urls={row[3]}"]
        wait_until("it is removed", lambda: "removed from" in run("detcdctl", first, "member", *remove, fails=None))
        wait_until("it is added", lambda: "added to" in run("detcdctl", first, "member", *add, fails=None))
        self.pods[2] = Pod(self, 2, empty.claim, {"ETCD_INITIAL_CLUSTER_STATE": "existing"})
        self.wait_until_ready()
        self.assertEqual(ctl(self.pods[2].endpoint, "get", "a"), "a\n1")
