"""Installs each artifact of `make release` into a root without Rust or the checkout, and runs all three programs."""

import json
import os
import shlex
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

from harness import READY, Process, Test, directory, require, run

require("chroot", "dnsmasq", "dpkg", "umoci")
if "SYSROOTS" not in os.environ:
    sys.exit("start these tests with make release-test")
ARTIFACTS = Path(os.environ["ARTIFACTS"])
FILES = [ARTIFACTS / name for name in (ARTIFACTS / "SHA256SUMS").read_text().split()[1::2]]
EMULATOR = "qemu-aarch64-static"


class Root:
    def __init__(self, path: Path, machine: str, programs: str) -> None:
        """`programs` is the server's path, to which the tools add `ctl` and `utl`."""
        self.path, self.programs, self.user = path, programs, "65532:65532"
        path.chmod(0o755)
        for name in "proc", "dev", "etc":
            (path / name).mkdir(exist_ok=True)
        run("mount", "-t", "proc", "proc", path / "proc")
        run("cp", "-a", "/dev/null", "/dev/urandom", path / "dev")
        (path / "etc/hosts").write_text("127.0.0.1 localhost\n")
        self.emulator = [f"/{EMULATOR}"] if machine == "aarch64" else []
        if self.emulator:
            require(EMULATOR)
            run("cp", shutil.which(EMULATOR), path)

    def command(self, *args: str) -> list[object]:
        chroot = [shutil.which("chroot"), f"--userspec={self.user}", self.path]
        return ["env", "-i", "PATH=/usr/bin:/usr/sbin", *chroot, *self.emulator, *args]

    def ctl(self, *args: str) -> str:
        return run(*self.command(f"{self.programs}ctl", "--dial-timeout=60s", "--command-timeout=60s", *args))

    def utl(self, *args: str) -> str:
        return run(*self.command(f"{self.programs}utl", *args))


def oldest_system(machine: str) -> Path:
    """A root with only the libraries of the oldest supported glibc."""
    path, toolchain = directory(), Path(os.environ["SYSROOTS"], f"{machine}-conda-linux-gnu")
    assert (toolchain / "sysroot/lib64/libc-2.28.so").exists()
    libraries = [*toolchain.glob("sysroot/lib64/*.so.?"), *toolchain.glob(f"../lib/gcc/{machine}-*/*/libgcc_s.so.1")]
    run("install", "-D", "-t", path / "lib64", *libraries)
    (path / "lib").symlink_to("lib64")
    run("install", "-d", "-m1777", path / "tmp", path / "var/lib/detcd", path / "usr/local")
    return path


def unpack_image(file: Path, machine: str) -> tuple[Root, list[str]]:
    """Returns the root and the default command. umoci verifies the digests."""
    layout, bundle = directory(), directory() / "bundle"
    run("tar", "-C", layout, "-xf", file)
    run("umoci", "unpack", "--image", f"{layout}:{run('umoci', 'list', '--layout', layout)}", bundle)
    process = json.loads((bundle / "config.json").read_text())["process"]
    root = Root(bundle / "rootfs", machine, "/usr/local/bin/etcd")
    root.user = "{uid}:{gid}".format_map(process["user"])
    return root, [str(Path("/usr/local/bin", process["args"][0])), *process["args"][1:]]


class Release(Test):
    def each(self, pattern: str) -> Iterator[tuple[Path, str]]:
        files = [file for file in FILES if file.match(pattern)]
        self.assertTrue(files, pattern)
        for file in files:
            print(file.name, end=" ", file=sys.stderr, flush=True)
            yield file, "aarch64" if "aarch64" in file.name or "arm64" in file.name else "x86_64"

    def serve(self, root: Root, *command: str) -> Process:
        member = self.start(*root.command(*command))
        member.wait_for_log(READY)
        return member

    def exercise(self, root: Root, *command: str) -> None:
        """Writes a key, kills and restarts the member, and restores its backup."""
        member = self.serve(root, *command)
        root.ctl("put", "a", "1")
        member.kill()
        member = self.serve(root, *command)
        served_hash = root.ctl("endpoint", "hashkv").split(", ")[1]
        root.ctl("snapshot", "save", "/tmp/backup")
        member.kill()
        self.assertIn(served_hash, root.utl("hashkv", "/tmp/backup"))
        root.utl("snapshot", "restore", "/tmp/backup", "--data-dir=/tmp/restored")
        member = self.serve(root, root.programs, "--data-dir=/tmp/restored")
        self.assertEqual(root.ctl("get", "a"), "a\n1")
        member.kill()

        share = (root.path / root.programs[1:]).parent.parent / "share/detcd"
        notices = (share / "THIRD-PARTY-NOTICES").read_text()
        self.assertIn("The OpenLDAP Public License", notices)
        components = json.loads(next(share.glob("*.cdx.json")).read_text())["components"]
        crates = {crate["name"] for crate in components if "purl" in crate}
        self.assertTrue("rustls" in crates and "proptest" not in crates)
        self.assertEqual([name for name in crates if f"\n{name} " not in notices], [])

    def test_checksums_match(self) -> None:
        run("env", "-C", ARTIFACTS, "sha256sum", "--check", "--strict", "SHA256SUMS")

    def test_tarball_runs_on_the_oldest_glibc(self) -> None:
        for file, machine in self.each("*64.tar.gz"):
            root = Root(oldest_system(machine), machine, "/usr/local/bin/detcd")
            run("tar", "-C", root.path / "usr/local", "--strip-components=1", "-xzf", file)
            self.exercise(root, root.programs, "--config-file=/usr/local/share/detcd/detcd.yaml")

    def test_debian_package_runs_on_the_oldest_glibc(self) -> None:
        for file, machine in self.each("*.deb"):
            root = Root(oldest_system(machine), machine, "/usr/bin/detcd")
            run("dpkg-deb", "--extract", file, root.path)
            self.exercise(root, root.programs, "--config-file=/etc/detcd/detcd.yaml")

    def test_dpkg_keeps_the_configuration_on_upgrade_and_the_data_on_purge(self) -> None:
        if not any(file.match("*_amd64.deb") for file in FILES):
            self.skipTest("amd64 was not built")
        path = directory()
        for name in "usr", "etc", "var/lib/dpkg":
            (path / name).mkdir(parents=True)
            layers = f"lowerdir=/{name},upperdir={directory()},workdir={directory()}"
            run("mount", "-t", "overlay", "-o", layers, "none", path / name)
            (path / name).chmod(0o755)
        for name in "bin", "sbin", "lib", "lib64":
            (path / name).symlink_to(f"usr/{name}")
        run("install", "-d", "-m1777", path / "tmp", path / "var/log")
        shutil.copy(next(self.each("*_amd64.deb"))[0], path / "detcd.deb")
        root = Root(path, "x86_64", "/usr/bin/detcd")
        dpkg = ["chroot", path, "dpkg", "--no-triggers"]
        run(*dpkg, "--install", "detcd.deb")

        lines = (path / "usr/lib/systemd/system/detcd.service").read_text().splitlines()
        unit = dict(line.split("=", 1) for line in lines if "=" in line)
        root.user = unit["User"]
        run("chroot", path, "install", "-d", "-o", root.user, f"/var/lib/{unit['StateDirectory']}")
        self.exercise(root, *shlex.split(unit["ExecStart"]))

        configuration = path / "etc/detcd/detcd.yaml"
        configuration.write_text("name: edited\n")
        run(*dpkg, "--install", "detcd.deb")
        self.assertEqual(configuration.read_text(), "name: edited\n")
        run(*dpkg, "--purge", "detcd")
        self.assertFalse(configuration.exists() or (path / "usr/bin/detcd").exists())
        self.assertTrue((path / "var/lib/detcd/data/member").exists())

    def test_images_run_under_the_command_names_of_etcd(self) -> None:
        for file, machine in self.each("*.oci.tar"):
            root, command = unpack_image(file, machine)
            self.assertEqual(root.user == "0:0", "kubeadm" in file.name)
            self.exercise(root, *command)

    def test_tls_cluster_resolves_peers_by_hosts_file_then_dns_search_list(self) -> None:
        # DNS has a wrong address for `a`, which the hosts file must override.
        records = ["--host-record=a.test,127.0.0.9", "--host-record=b.test,127.0.0.1", "--local=/test/"]
        self.start("dnsmasq", "-d", "-C/dev/null", "--no-resolv", "--no-hosts", *records).wait_for_log("started")
        peers = {"a": 2380, "b": 2480}
        cluster = ",".join(f"{name}=https://{name}:{port}" for name, port in peers.items())
        # With both architectures, this is a mixed cluster.
        images = list(self.each("detcd-[0-9]*.oci.tar"))
        roots = [unpack_image(*images[index])[0] for index in (0, -1)]
        members = []
        for root, (name, port) in zip(roots, peers.items()):
            (root.path / "etc/hosts").write_text("127.0.0.1 localhost a\n")
            (root.path / "etc/resolv.conf").write_text("nameserver 127.0.0.1\nsearch other.test test\n")
            flags = [f"--name={name}", "--data-dir=/tmp/data", f"--initial-cluster={cluster}", "--peer-auto-tls"]
            flags += [f"--listen-peer-urls=https://127.0.0.1:{port}"]
            flags += [f"--initial-advertise-peer-urls=https://{name}:{port}"]
            flags += [f"--{kind}-client-urls=http://127.0.0.1:{port - 1}" for kind in ("listen", "advertise")]
            members.append(self.start(*root.command(root.programs, *flags)))
        for member in members:
            member.wait_for_log(READY)
        for value, root in enumerate(roots):
            root.ctl("--endpoints=a:2379", "put", "key", str(value))
            self.assertEqual(root.ctl("--endpoints=b:2479", "get", "key"), f"key\n{value}")
