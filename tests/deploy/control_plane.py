"""A real Kubernetes control plane, backed by detcd, and its clients. It exists only in the test's network namespace."""

import http.client
import json
import ssl
from typing import Any

from harness import READY, TIMEOUT, Test, directory, require, run, wait_until

require("kubectl", "kube-apiserver", "openssl")

Object = dict[str, Any]
NAMESPACE = "shop"
CORE = f"/api/v1/namespaces/{NAMESPACE}"


class Stale(Exception):
    """The object is missing, or has changed since it was read."""


class ControlPlane:
    def __init__(self, test: Test) -> None:
        self.test = test
        self.files = files = directory()
        (files / "tokens").write_text("secret,admin,1,system:masters\n")
        run("openssl", "genrsa", "-out", files / "key")
        test.start("detcd").wait_for_log(READY)
        test.start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--advertise-address=192.0.2.1",
            "--service-cluster-ip-range=198.51.100.0/24",
            "--disable-admission-plugins=TaintNodesByCondition",
            "--service-account-issuer=test",
            f"--service-account-key-file={files}/key",
            f"--service-account-signing-key-file={files}/key",
            f"--token-auth-file={files}/tokens",
            f"--cert-dir={files}",
        ).wait_for_log("Serving securely")
        cluster = {"server": "https://localhost:6443", "certificate-authority": f"{files}/apiserver.crt"}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": "secret"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": NAMESPACE}}],
            "current-context": "test",
        }
        (files / "config").write_text(json.dumps(config))
        self.kubeconfig = f"--kubeconfig={files}/config"
        self.tls = ssl.create_default_context(cafile=files / "apiserver.crt")
        wait_until("kube-apiserver is ready", lambda: self.kubectl("get", "--raw=/readyz", fails=None) == "ok")
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        self.request("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})

    def request(self, method: str, path: str, body: Object | None = None) -> Object:
        connection = http.client.HTTPSConnection("localhost", 6443, context=self.tls, timeout=TIMEOUT)
        try:
            connection.request(method, path, json.dumps(body) if body else None, {"Authorization": "Bearer secret"})
            response = connection.getresponse()
            result: Object = json.load(response)
        finally:
            connection.close()
        if response.status in (404, 409):
            raise Stale(path)
        assert response.status < 300, result["message"]
        return result

    def objects(self, path: str) -> dict[str, Object]:
        return {item["metadata"]["name"]: item for item in self.request("GET", path)["items"]}

    def kubectl(self, *args: object, stdin: str = "", fails: bool | None = False) -> str:
        return run("kubectl", self.kubeconfig, f"--cache-dir={self.files}", *args, stdin=stdin, fails=fails)

    def helm(self, *args: object, fails: bool = False) -> str:
        require("helm")
        return run("env", f"HOME={self.files}", "helm", self.kubeconfig, *args, fails=fails)
