"""Fixtures for DNS SRV discovery: three members that know only their own name and a domain."""

from harness import READY, Process, Test, ctl, directory, require, run, wait_until
from names import NameServer

require("openssl")
DOMAIN = "example.test"
MEMBERS = range(3)
ADDRESSES = [f"--host-record=m{number}.{DOMAIN},127.0.0.1{number}" for number in MEMBERS]


def services(suffix: str = "") -> list[str]:
    return [
        f"--srv-host=_etcd-{kind}{suffix}._tcp.{DOMAIN},m{number}.{DOMAIN},{port}"
        for kind, port in (("server", 2380), ("client", 2379))
        for number in MEMBERS
    ]


class SrvTest(Test):
    def setUp(self) -> None:
        self.files = directory()
        for name, text in (("resolv.conf", "nameserver 127.0.0.1\n"), ("nsswitch.conf", "hosts: files dns\n")):
            (self.files / name).write_text(text)
            run("mount", "--bind", self.files / name, f"/etc/{name}")
        self.dns = NameServer(self, "127.0.0.1")
        self.ca_file = self.files / "ca.pem"
        self.scheme = "http"

    def secure(self, *more_names: str) -> list[str]:
        """Create one certificate for all members, and return the TLS flags."""
        self.scheme = "https"
        key, certificate, signer = (self.files / name for name in ("member.key", "member.pem", "ca.key"))
        new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"]
        run(*new, "-subj", "/CN=ca", "-keyout", signer, "-out", self.ca_file)
        # On loopback every connection comes from 127.0.0.1.
        names = ",DNS:".join(["IP:127.0.0.1", *(f"m{number}.{DOMAIN}" for number in MEMBERS), *more_names])
        new += ["-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName={names}"]
        run(*new, "-subj", "/CN=member", "-keyout", key, "-out", certificate, "-CA", self.ca_file, "-CAkey", signer)
        return [f"--{side}{flag}" for side in ("", "peer-") for flag in (f"cert-file={certificate}", f"key-file={key}")]

    def member(self, number: int, *flags: str, program: str = "detcd") -> Process:
        name, address = f"{self.scheme}://m{number}.{DOMAIN}", f"{self.scheme}://127.0.0.1{number}"
        return self.start(
            "env",
            f"SSL_CERT_FILE={self.ca_file}",
            program,
            f"--name=m{number}",
            f"--data-dir={self.files}/m{number}",
            f"--discovery-srv={DOMAIN}",
            f"--listen-peer-urls={address}:2380",
            f"--listen-client-urls={address}:2379",
            f"--initial-advertise-peer-urls={name}:2380",
            f"--advertise-client-urls={name}:2379",
            *flags,
        )

    def assert_one_cluster(self, members: list[Process], *flags: str) -> None:
        for member in members:
            member.wait_for_log(READY)
        trust = [f"--cacert={self.ca_file}"] if self.scheme == "https" else []
        discovery = [f"--discovery-srv={DOMAIN}", *trust, *flags]
        self.assertEqual(ctl(*discovery, "endpoint", "health").count("is healthy"), 3)
        wait_until("all URLs are published", lambda: ctl(*discovery, "member", "list").count(":2379") == 3)
        member_list = ctl(*discovery, "member", "list")
        ctl(*discovery, "put", "a", "1")
        for number in MEMBERS:
            name = f"{self.scheme}://m{number}.{DOMAIN}"
            self.assertIn(f"started, m{number}, {name}:2380,", member_list)
            self.assertEqual(ctl(*trust, f"--endpoints={name}:2379", "get", "a"), "a\n1")
