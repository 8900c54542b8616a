"""images.py OUT PROGRAMS: writes the node's images with the release code."""

import subprocess
import sys
import tempfile
from pathlib import Path

import oci
import system_files

PAUSE = """
#include <signal.h>
#include <unistd.h>
int main(void) { signal(SIGTERM, _exit); signal(SIGCHLD, SIG_IGN); for (;;) pause(); }
"""

out, programs = (Path(arg).resolve() for arg in sys.argv[1:])
with tempfile.TemporaryDirectory(dir=out) as name:
    pause, root = Path(name, "pause"), Path(name, "root")
    pause.mkdir()
    subprocess.run(["cc", "-static", "-xc", "-", "-o", f"{pause}/pause"], input=PAUSE, text=True, check=True)
    settings = {"User": "0", "Env": [], "Cmd": ["/pause"], "WorkingDir": "/"}
    oci.write_image(out / "pause.tar", "localhost/pause:1", pause, "amd64", settings)
    system = system_files.collect("amd64", Path(name, "apt"))
    subprocess.check_call([Path(__file__).parents[3] / "deploy/image-root.sh", programs, root, system])
    oci.write_image(out / "detcd.tar", "localhost/detcd:0.1.0", root, "amd64", oci.containerfile_settings())
    oci.write_image(out / "etcd.tar", "localhost/etcd:3.7.5-0", root, "amd64", oci.KUBEADM)
