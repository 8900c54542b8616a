"""Builds the artifacts that docs/releases.md lists."""

import argparse
import os
import re
import shutil
import sys
import tempfile
import tomllib
from pathlib import Path

import oci
import system_files
from commands import DEPLOY, output
from inventory import Inventory

GLIBC = (2, 28)
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
VERSION = tomllib.loads((DEPLOY.parent / "Cargo.toml").read_text())["workspace"]["package"]["version"]


def check_portable(program: Path) -> None:
    elf = output("readelf", "--dynamic", "--version-info", program)
    problems = re.findall(r"Library r\w*path: .*", elf)
    versions = set(re.findall(r"GLIBC_(\d+)\.(\d+)", elf))
    problems += [f"glibc {major}.{minor}" for major, minor in sorted(versions) if (int(major), int(minor)) > GLIBC]
    needed = re.findall(r"Shared library: \[(?!ld-linux)(.*)\]", elf)
    problems += [name for name in needed if name not in system_files.LIBRARIES]
    if problems:
        sys.exit(f"{program} is not portable, as it needs {', '.join(problems)}: check the linker's settings")


class Build:
    def __init__(self, architecture: str, work: Path, artifacts: Path) -> None:
        self.architecture, self.work, self.artifacts = architecture, work, artifacts
        machine = MACHINES[architecture]
        self.suffix = f"{VERSION}-linux-{machine}"
        self.system = system_files.collect(architecture, work)
        self.built, toolchain, rust = map(Path, output(DEPLOY / "release/compile.sh", architecture).splitlines())
        for program in "detcd", "detcdctl", "detcdutl":
            check_portable(self.built / program)
        self.env = {"MACHINE": machine, "CROSS": f"{toolchain}/bin/{machine}-conda-linux-gnu-"}
        if architecture == "arm64":
            self.env |= {"EMULATOR": "qemu-aarch64-static", "QEMU_LD_PREFIX": str(self.system)}

        inventory = Inventory(rust, f"{machine}-unknown-linux-gnu")
        notices, sbom = work / "THIRD-PARTY-NOTICES", artifacts / f"detcd-{self.suffix}.cdx.json"
        notices.write_text(inventory.notices(), "utf-8")
        sbom.write_text(inventory.sbom(VERSION))
        self.documents = [notices, sbom, rust / "share/doc/rust/COPYRIGHT-library.html"]

    def tarballs(self) -> None:
        output(DEPLOY / "package.sh", self.built, self.artifacts, *self.documents, env=self.env)

    def debian_package(self) -> None:
        root = self.work / "debian"
        share = root / "usr/share"
        output(DEPLOY / "install.sh", self.built, "/usr", root / "usr", env=self.env)
        output("install", "-m644", *self.documents, share / "detcd")
        output("install", "-Dm644", DEPLOY.parent / "LICENSE", share / "doc/detcd/copyright")
        output("install", "-Dm644", DEPLOY / "detcd.yaml", root / "etc/detcd/detcd.yaml")
        output("gzip", "-9nr", share / "man")
        (share / "zsh/site-functions").rename(share / "zsh/vendor-completions")
        files = sorted(path.relative_to(root) for path in (root / "usr").rglob("*") if path.is_file())
        shutil.copytree(DEPLOY / "release/debian", root / "DEBIAN")
        output("chmod", "-R", "u=rwX,go=rX,g-s", root)
        (root / "DEBIAN/md5sums").write_text(output("md5sum", *files, cwd=root) + "\n")
        fields = {
            # A tilde sorts a pre-release before its release.
            "version": VERSION.replace("-", "~"),
            "architecture": self.architecture,
            "size_kib": sum((root / path).stat().st_size for path in files) // 1024,
            "glibc": ".".join(map(str, GLIBC)),
        }
        control = root / "DEBIAN/control"
        control.write_text(control.read_text().format_map(fields))
        output("dpkg-deb", "--root-owner-group", "-Zgzip", "-z6", "--build", root, self.artifacts)

    def images(self) -> None:
        root = self.work / "image"
        output(DEPLOY / "image-root.sh", self.built, root, self.system, env=self.env)
        output("install", "-m644", *self.documents, root / "usr/local/share/detcd")
        for name, settings in ("detcd", oci.containerfile_settings()), ("detcd-kubeadm", oci.KUBEADM):
            file = self.artifacts / f"{name}-{self.suffix}.oci.tar"
            oci.write_image(file, f"localhost/{name}:{VERSION}", root, self.architecture, settings)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("artifacts", type=Path)
    parser.add_argument("architectures", nargs="+", choices=MACHINES)
    args = parser.parse_args()
    tools = ["apt-get", "cc", "git", "readelf"] + ["qemu-aarch64-static"] * ("arm64" in args.architectures)
    if missing := [tool for tool in tools if not shutil.which(tool)]:
        sys.exit(f"missing: {', '.join(missing)}; docs/releases.md lists the packages to install")
    os.umask(0o022)
    os.environ.setdefault("SOURCE_DATE_EPOCH", output("git", "log", "-1", "--format=%ct"))

    # The checksums cover only this run's files, and a failed run leaves earlier artifacts as they were.
    with tempfile.TemporaryDirectory() as work:
        staged = Path(work, "artifacts")
        staged.mkdir()
        for architecture in dict.fromkeys(args.architectures):
            build = Build(architecture, Path(work, architecture), staged)
            build.tarballs()
            build.debian_package()
            build.images()
        checksums = output("sha256sum", *sorted(os.listdir(staged)), cwd=staged)
        (staged / "SHA256SUMS").write_text(checksums + "\n")
        shutil.copytree(staged, args.artifacts, dirs_exist_ok=True)
    print(f"{args.artifacts}:\n{checksums}")


if __name__ == "__main__":
    main()
