"""Takes the manual's pictures of a cluster that has lost a member: pictures.py DIRECTORY_WITH_PROGRAMS"""

import html
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

IMAGES = Path(__file__).resolve().parents[1] / "images"
MEMBERS = range(3)
COMMAND = "detcdctl endpoint status --cluster --explain"


def url(member: int, port: int) -> str:
    return f"http://127.0.1.{member + 1}:{port}"


def start(member: int, directory: str) -> subprocess.Popen[bytes]:
    cluster = ",".join(f"m{other}={url(other, 2380)}" for other in MEMBERS)
    flags = [f"--name=m{member}", f"--initial-cluster={cluster}", f"--listen-metrics-urls={url(member, 2381)}"]
    flags += [f"--{flag}-client-urls={url(member, 2379)}" for flag in ("listen", "advertise")]
    flags += [f"--{flag}-peer-urls={url(member, 2380)}" for flag in ("listen", "initial-advertise")]
    return subprocess.Popen(["detcd", *flags], cwd=directory, stderr=subprocess.DEVNULL)


def find_leader() -> int:
    statuses = json.loads(subprocess.check_output(["detcdctl", "endpoint", "status", "-w", "json"]))
    [leader] = [it for it in statuses if it["Status"]["leader"] == it["Status"]["header"]["member_id"]]
    return [url(member, 2379) for member in MEMBERS].index(leader["Endpoint"])


def terminal_page(command: str) -> str:
    """Runs a command on a terminal, and returns its output as HTML."""
    output = subprocess.run(["script", "-qc", command, "/dev/null"], capture_output=True, text=True)
    text = html.escape(f"$ {command}\n{output.stdout}")
    style = "color: #ddd; font: 14px monospace; margin: 16px; white-space: pre-wrap"
    return f'<meta charset="utf-8"><body style="background: #1e2127"><pre style="{style}">{text}</pre>'


def screenshot(page: str, name: str, size: str, directory: str) -> None:
    flags = ["--headless", "--disable-gpu", "--disable-background-networking", "--disable-component-update"]
    flags += ["--hide-scrollbars", f"--user-data-dir={directory}/browser", f"--window-size={size}"]
    if os.geteuid() == 0:
        flags.append("--no-sandbox")
    subprocess.run(["chromium", *flags, f"--screenshot={IMAGES / name}", page], check=True, capture_output=True)


def main(programs: Path) -> None:
    os.environ["PATH"] = f"{programs}:{os.environ['PATH']}"
    os.environ["ETCDCTL_ENDPOINTS"] = ",".join(url(member, 2379) for member in MEMBERS)
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        members = [stack.enter_context(start(member, directory)) for member in MEMBERS]
        for member in members:
            stack.callback(member.kill)
        subprocess.run(["detcdctl", "--dial-timeout=30s", "--command-timeout=30s", "endpoint", "health"], check=True)
        leader = find_leader()
        members[(leader + 1) % len(members)].kill()
        os.environ["ETCDCTL_ENDPOINTS"] = url(leader, 2379)
        for number in range(200):
            subprocess.run(["detcdctl", "put", f"/app/{number}", "x" * 2000], check=True, stdout=subprocess.DEVNULL)
        # The leader reports a member as down only after some time.
        time.sleep(6)
        screenshot(url(leader, 2381), "status-page.png", "900,800", directory)
        terminal = Path(directory, "terminal.html")
        terminal.write_text(terminal_page(COMMAND))
        screenshot(terminal.as_uri(), "endpoint-status.png", "900,385", directory)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
