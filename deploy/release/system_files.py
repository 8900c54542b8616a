"""Collects the image's libraries and CA certificates from the distribution's current packages.

The build machine's own files may lack security updates, or trust a private CA.
"""

import shutil
from pathlib import Path

from commands import output

LIBRARIES = ["libc.so.6", "libdl.so.2", "libgcc_s.so.1", "libm.so.6", "libpthread.so.0", "librt.so.1"]
LOADERS = {"amd64": "lib64/ld-linux-x86-64.so.2", "arm64": "lib/ld-linux-aarch64.so.1"}


def copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, target)


def collect(architecture: str, work: Path) -> Path:
    """Uses private apt state, so it needs no root and installs nothing."""
    system, unpacked = work / "system", work / "unpacked"
    # Vulnerability scanners read this directory, as in distroless images.
    status = system / "var/lib/dpkg/status.d"
    for directory in work / "lists/partial", status, system / "etc/ssl/certs":
        directory.mkdir(parents=True)
    options = [f"APT::Architecture={architecture}", f"APT::Architectures={architecture}", "Acquire::Languages=none"]
    options += [f"Dir::State::Lists={work}/lists", f"Dir::Cache={work}", "Dir::State::Status=/dev/null"]
    apt = ["apt-get", *(f"-o{option}" for option in options)]
    output(*apt, "update", "--error-on=any")
    output(*apt, "download", "libc6", "libgcc-s1", "ca-certificates", cwd=work)
    for package in work.glob("*.deb"):
        name = package.name.partition("_")[0]
        output("dpkg-deb", "--extract", package, unpacked)
        (status / name).write_text(output("dpkg-deb", "--field", package) + "\n")
        # libgcc's copyright file is in another package.
        notice = f"usr/share/doc/{name}/copyright"
        copy(unpacked / notice if (unpacked / notice).exists() else Path("/", notice), system / notice)
    shutil.copytree("/usr/share/common-licenses", system / "usr/share/common-licenses")
    copy(Path("/etc/os-release"), system / "etc/os-release")

    libraries = next(unpacked.rglob("libc.so.6")).parent
    for name in LIBRARIES:
        copy(libraries / name, system / "lib" / libraries.name / name)
    copy(libraries / Path(LOADERS[architecture]).name, system / LOADERS[architecture])
    certificates = sorted((unpacked / "usr/share/ca-certificates/mozilla").iterdir())
    (system / "etc/ssl/certs/ca-certificates.crt").write_bytes(b"\n".join(map(Path.read_bytes, certificates)))
    return system
