"""Emulates the kubelets and the cluster DNS of a real control plane: scheduled pods run in Linux namespaces.

It is stricter than Kubernetes: a member that exits by itself or fails its liveness probe fails the test.
It enforces neither resource limits nor network policies.
"""

import base64
import contextlib
import os
import random
import shutil
import signal
import threading
import time
from collections import defaultdict
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from control_plane import CORE, NAMESPACE, ControlPlane, Object, Stale
from harness import HERE, directory, is_ok, run
from image import ROOT, volume
from names import NameServer
from test_kubernetes import HOSTS, NODE, expand, network

NODES = 5
VOLUMES = 16
# In seconds. Like real kubelets, these deliver a changed ConfigMap late, and to each pod at another time.
SYNC_PERIOD = (2, 8)


class Pod:
    def __init__(self, kubelet: "Kubelet", manifest: Object) -> None:
        self.api, self.name, self.spec = kubelet.api, manifest["metadata"]["name"], manifest["spec"]
        [self.container] = self.spec["containers"]
        self.security = self.spec["securityContext"]
        self.volumes: dict[str, Path] = {}
        for source in self.spec["volumes"]:
            claim = source.get("persistentVolumeClaim")
            path = self.volumes[source["name"]] = kubelet.disk(claim["claimName"]) if claim else directory()
            os.chown(path, 0, self.security["fsGroup"])
            path.chmod(0o2775)
        self.project_volumes()
        self.variables = {"PATH": "/usr/local/bin"}
        for source in self.container.get("envFrom", []):
            self.variables |= self.secret(source["secretRef"]["name"])
        for variable in self.container["env"]:
            field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            self.variables[variable["name"]] = {"metadata.name": self.name}[field] if field else variable["value"]
        self.host = next(HOSTS)
        self.address, self.network = f"192.0.2.{self.host}", network(self.host)
        self.root = self.create_root()
        self.is_ready = self.is_terminating = False
        command = [expand(word, self.variables) for word in self.container["command"] + self.container["args"]]
        self.process = self.api.test.start(*self.enter(), *command)

    def secret(self, name: str) -> dict[str, str]:
        data = self.api.request("GET", f"{CORE}/secrets/{name}")["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def project_volumes(self) -> None:
        self.next_sync = time.monotonic() + random.uniform(*SYNC_PERIOD)
        for source in self.spec["volumes"]:
            if settings := source.get("secret"):
                files = self.secret(settings["secretName"])
            elif settings := source.get("configMap"):
                files = self.api.request("GET", f"{CORE}/configmaps/{settings['name']}")["data"]
            else:
                continue
            for name, text in files.items():
                staged = self.volumes[source["name"]] / "..staged"
                staged.write_text(text)
                staged.chmod(settings["defaultMode"])
                staged.replace(staged.with_name(name))

    def create_root(self) -> Path:
        root = directory() / "root"
        run("cp", "--archive", "--link", ROOT, root)
        for path in ["/proc", "/dev", *(mount["mountPath"] for mount in self.container["volumeMounts"])]:
            Path(f"{root}{path}").mkdir(parents=True, exist_ok=True)
        search = f"{NAMESPACE}.svc.cluster.local svc.cluster.local cluster.local"
        (root / "etc/resolv.conf").write_text(f"nameserver {NODE}\nsearch {search}\noptions ndots:5\n")
        (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
        return root

    def enter(self) -> list[object]:
        """The prefix that runs a command in this pod."""
        args: list[object] = ["nsenter", f"--net={self.network}", "unshare", "--mount", "--pid", "--kill-child"]
        args += [HERE / "enter-pod.sh", self.root]
        for mount in self.container["volumeMounts"]:
            args += ["ro" if mount.get("readOnly") else "rw", self.volumes[mount["name"]], mount["mountPath"]]
        args += ["--", "env", "-i", *map("=".join, self.variables.items())]
        args += [shutil.which("unshare"), f"--root={self.root}"]
        return [*args, f"--setuid={self.security['runAsUser']}", f"--setgid={self.security['runAsGroup']}"]

    def passes(self, kind: str) -> bool:
        probe = self.container[f"{kind}Probe"]
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        return is_ok(self.address, ports[probe["httpGet"]["port"]], probe["httpGet"]["path"], probe["timeoutSeconds"])

    def probe(self) -> None:
        """Runs until the process exits, with the probes' thresholds but a shorter period."""
        has_started, failures = False, {"readiness": 0, "liveness": 0}
        while self.process.is_running() and not self.is_terminating:
            if has_started := has_started or self.passes("startup"):
                failures = {kind: 0 if self.passes(kind) else count + 1 for kind, count in failures.items()}
                failed = [k for k, n in failures.items() if n >= self.container[f"{k}Probe"]["failureThreshold"]]
                assert "liveness" not in failed, f"{self.name} is not live"
                self.is_ready = not failures["readiness"] or (self.is_ready and not failed)
            time.sleep(1 + failures["liveness"])

    def terminate(self) -> None:
        # PID 1 ignores the signal until it has installed a handler, so send it only once the member has logged.
        if not self.is_terminating and self.process.log():
            self.is_terminating = True
            for pid in self.process.child_pids():
                os.kill(pid, signal.SIGTERM)

    def status(self) -> Object:
        code = self.process.child.poll()
        assert code is None or self.is_terminating or self.spec["restartPolicy"] == "Never", f"{self.name}: exit {code}"
        return {
            "phase": {None: "Running", 0: "Succeeded"}.get(code, "Failed"),
            "podIP": self.address,
            "conditions": [{"type": "Ready", "status": str(self.is_ready and code is None)}],
        }


class Kubelet:
    def __init__(self, api: ControlPlane) -> None:
        self.api = api
        self.updates_volumes = True
        # Both by pod UID.
        self.pods: dict[str, Pod] = {}
        self.reported: dict[str, Object] = {}
        # The addresses that each service routes to.
        self.endpoints: dict[str, list[str]] = {}
        self.disks: dict[str, Path] = defaultdict(lambda: volume("0:0", 0o755))
        self.hosts = directory() / "hosts"
        self.hosts.touch()
        self.dns = NameServer(api.test, NODE)
        self.dns.publish([f"--addn-hosts={self.hosts}"])
        self.register()
        self.stopping = threading.Event()
        self.threads = ThreadPoolExecutor(32)
        self.tasks: list[Future[None]] = []
        self.loop = self.threads.submit(self.run)
        api.test.addCleanup(self.stop)

    def register(self) -> None:
        for number in range(NODES):
            metadata = {"name": f"node{number}", "labels": {"kubernetes.io/hostname": f"node{number}"}}
            # Without anti-affinity, the scheduler would put all pods on the large first node.
            capacity = {"cpu": 1 if number else 64, "memory": "2Gi" if number else "128Gi", "pods": 100}
            self.api.request("POST", "/api/v1/nodes", {"metadata": metadata, "status": {"capacity": capacity}})
        for number in range(VOLUMES):
            modes = ["ReadWriteOnce", "ReadWriteMany"]
            spec = {"capacity": {"storage": "10Gi"}, "accessModes": modes, "hostPath": {"path": "/unused"}}
            self.api.request("POST", "/api/v1/persistentvolumes", {"metadata": {"name": f"disk{number}"}, "spec": spec})

    def disk(self, claim: str) -> Path:
        return self.disks[self.api.request("GET", f"{CORE}/persistentvolumeclaims/{claim}")["spec"]["volumeName"]]

    def by_name(self) -> dict[str, Pod]:
        return {pod.name: pod for pod in list(self.pods.values())}

    def check(self) -> None:
        """Raise the failure of a background thread, if any."""
        for task in [self.loop, *self.tasks]:
            if task.done():
                task.result()

    def stop(self) -> None:
        self.stopping.set()
        self.loop.exception()
        for pod in self.pods.values():
            pod.is_terminating = True
        self.threads.shutdown()
        self.check()

    def run(self) -> None:
        while not self.stopping.wait(0.5):
            manifests = self.api.objects(f"{CORE}/pods").values()
            for uid in self.pods.keys() - {manifest["metadata"]["uid"] for manifest in manifests}:
                run("ip", "link", "delete", f"pod{self.pods.pop(uid).host}")
            for manifest in manifests:
                if "nodeName" in manifest["spec"]:
                    with contextlib.suppress(Stale):
                        self.sync_pod(manifest)
            self.sync_services()

    def sync_pod(self, manifest: Object) -> None:
        uid, path = manifest["metadata"]["uid"], f"{CORE}/pods/{manifest['metadata']['name']}"
        pod = self.pods.get(uid)
        if "deletionTimestamp" in manifest["metadata"]:
            if pod and pod.process.is_running():
                pod.terminate()
            else:
                self.api.request("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
            return
        if not pod:
            pod = self.pods[uid] = Pod(self, manifest)
            if "readinessProbe" in pod.container:
                self.tasks.append(self.threads.submit(pod.probe))
        if (status := pod.status()) != self.reported.get(uid):
            self.api.request("PUT", f"{path}/status", manifest | {"status": manifest["status"] | status})
            self.reported[uid] = status
        if self.updates_volumes and pod.next_sync < time.monotonic():
            pod.project_volumes()

    def sync_services(self) -> None:
        endpoints, hosts = defaultdict(list), ""
        for item in self.api.objects(f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices").values():
            service = item["metadata"]["labels"]["kubernetes.io/service-name"]
            for endpoint in item["endpoints"] or []:
                if endpoint["conditions"]["ready"]:
                    [address] = endpoint["addresses"]
                    endpoints[service].append(address)
                    if "hostname" in endpoint:
                        hosts += f"{address} {endpoint['hostname']}.{service}.{NAMESPACE}.svc.cluster.local\n"
        self.endpoints = endpoints
        if hosts != self.hosts.read_text():
            self.hosts.write_text(hosts)
            self.dns.process.child.send_signal(signal.SIGHUP)
