"""Validates the manifests with a real kube-apiserver backed by detcd. There are no nodes, so no pod runs."""

from harness import DEPLOY, READY, Test, ctl, directory, require, run, wait_until

require("kube-apiserver", "kubectl", "openssl")


class Apiserver(Test):
    def test_manifests_are_accepted_in_a_restricted_namespace(self) -> None:
        files = directory()
        (files / "tokens").write_text("secret,admin,1,system:masters\n")
        run("openssl", "genrsa", "-out", files / "key")
        self.start("detcd").wait_for_log(READY)
        self.start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--advertise-address=192.0.2.1",
            "--service-cluster-ip-range=198.51.100.0/24",
            "--service-account-issuer=test",
            f"--service-account-key-file={files}/key",
            f"--service-account-signing-key-file={files}/key",
            f"--token-auth-file={files}/tokens",
            f"--cert-dir={files}",
        ).wait_for_log("Serving securely")
        kubectl = ["kubectl", "--kubeconfig=/dev/null", f"--cache-dir={files}", "--server=https://localhost:6443"]
        kubectl += [f"--certificate-authority={files}/apiserver.crt", "--token=secret", "--warnings-as-errors"]
        wait_until("kube-apiserver is ready", lambda: run(*kubectl, "get", "--raw=/readyz", fails=None) == "ok")
        run(*kubectl, "create", "namespace", "shop")
        run(*kubectl, "label", "namespace", "shop", "pod-security.kubernetes.io/warn=restricted")
        created = run(*kubectl, "apply", "--namespace=shop", "--validate=strict", "-k", DEPLOY / "kubernetes")
        self.assertIn(created, (DEPLOY / "../docs/deploy.md").read_text())
        self.assertTrue(ctl("get", "/registry/statefulsets/shop/detcd", "--keys-only"))
