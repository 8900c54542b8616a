"""The installed unit and sample configuration under a real systemd. Of the unit, tests change only times."""

import json
import socket
import time
from typing import Any

import cgroups
from harness import BUILT, DEPLOY, HERE, READY, Process, Test, ctl, directory, is_ok, need, run, until

need("/usr/lib/systemd/systemd", "nsenter", "setpriv", "useradd", "strip", "ss")
INSTALLED = directory() / "local"
run(DEPLOY / "install.sh", BUILT, "/usr/local", INSTALLED)
ALONE = "default=http://127.0.0.1:2380"
BOTH = f"{ALONE},other=http://127.0.0.1:2480"


class Systemd(Test):
    def setUp(self) -> None:
        self.root = directory()
        join = 'echo $$ >"$0/cgroup.procs" && exec setsid unshare --cgroup --mount --pid --kill-child "$@"'
        boot = self.start("sh", "-c", join, cgroups.child(), HERE / "boot-systemd.sh", self.root, INSTALLED)
        # Before that its root is the machine's, where no command may run.
        until("systemd runs", lambda: not boot.runs() or run("pgrep", "-xP", boot.child.pid, "systemd", fails=None))
        self.enter = ["nsenter", "--all", "--target", boot.inner()[0]]
        until("it has booted", lambda: run(*self.enter, "systemctl", "is-system-running", fails=None) == "running")
        self.start(*self.enter, "journalctl", "--follow", "--all")
        self.inside("useradd", "--system", "detcd")
        self.inside("install", "-D", "-m", "644", "/usr/local/share/detcd/detcd.yaml", "/etc/detcd/detcd.yaml")

    def inside(self, *words: str) -> str:
        return run(*self.enter, *words)

    def systemctl(self, *words: str) -> str:
        return self.inside("systemctl", *words, "detcd")

    def show(self, name: str) -> str:
        return self.systemctl("show", "--value", "--property", name)

    def shorten(self, **seconds: int) -> None:
        unit = (DEPLOY / "detcd.service").read_text()
        for name in seconds:
            self.assertRegex(unit, f"\n{name}=[1-9]")
        file = self.root / "etc/systemd/system/detcd.service.d/times.conf"
        file.parent.mkdir()
        file.write_text("[Service]\n" + "".join(f"{name}={value}\n" for name, value in seconds.items()))
        self.inside("systemctl", "daemon-reload")

    def configure(self, old: str, new: str) -> None:
        file = self.root / "etc/detcd/detcd.yaml"
        self.assertIn(old, file.read_text())
        file.write_text(file.read_text().replace(old, new))

    def entry(self, text: str) -> Any:
        def found() -> list[Any]:
            lines = self.inside("journalctl", "--quiet", "--all", "--output=json").splitlines()
            return [entry for entry in map(json.loads, lines) if text in entry["MESSAGE"]]

        until(f"the journal has {text!r}", found)
        return found()[0]

    def is_back(self) -> bool:
        return self.show("NRestarts") != "0" and self.show("SubState") == "running"

    def start_other(self) -> Process:
        clients = [f"--{flag}-client-urls=http://127.0.0.1:2479" for flag in ("listen", "advertise")]
        peers = [f"--{flag}-peer-urls=http://127.0.0.1:2480" for flag in ("listen", "initial-advertise")]
        return self.start("detcd", "--name=other", f"--initial-cluster={BOTH}", *clients, *peers)

    def test_a_confined_member_does_all_its_work(self) -> None:
        self.assertEqual(self.inside("systemd-analyze", "verify", "--man=no", "detcd.service"), "")
        self.systemctl("enable", "--now")
        self.assertTrue(is_ok("127.0.0.1", 2379, "/readyz"))
        pid = self.show("MainPID")
        status = self.inside("cat", f"/proc/{pid}/status")
        for line in (r"Uid:\t[1-9]", r"CapBnd:\t0+\n", r"NoNewPrivs:\t1", r"Seccomp:\t2"):
            self.assertRegex(status, line)
        self.assertIn("Read-only", run(*self.enter, "touch", f"/proc/{pid}/root/etc/other", fails=True))
        for command in ("put a 1", "compact 2 --physical", "defrag", "user add root:top", "user grant-role root root"):
            ctl(*command.split())
        ctl("auth", "enable")
        ctl("--user=root:top", "snapshot", "save", directory() / "backup")
        self.assertNotRegex(self.inside("journalctl", "--all", "-t", "detcd"), "not permitted|check file permission")

    def test_a_start_is_extended_until_the_member_serves(self) -> None:
        self.shorten(TimeoutStartSec=5)
        self.configure(ALONE, BOTH)
        self.systemctl("start", "--no-block")
        time.sleep(7)
        self.assertEqual((self.show("SubState"), self.show("NRestarts")), ("start", "0"))
        until("it says why", lambda: self.show("StatusText") == "waiting for quorum")
        self.start_other()
        self.systemctl("start")
        self.assertTrue(is_ok("127.0.0.1", 2379, "/readyz"))
        until("it says so", lambda: self.show("StatusText") == "serving clients")

    def test_the_watchdog_restarts_only_a_frozen_member(self) -> None:
        self.shorten(WatchdogSec=5, RestartSec=0)
        self.configure(ALONE, BOTH)
        other = self.start_other()
        self.systemctl("start")
        ctl("put", "a", "1")
        # Nor is a member without a majority frozen.
        run("kill", "-STOP", other.child.pid)
        time.sleep(7)
        self.assertEqual(self.show("NRestarts"), "0")
        run("kill", "-CONT", other.child.pid)
        self.systemctl("kill", "--signal=STOP")
        self.entry("Failed with result 'watchdog'")
        until("it is back", self.is_back)
        self.assertEqual(ctl("get", "a"), "a\n1")

    def test_a_killed_member_comes_back_and_a_removed_one_does_not(self) -> None:
        self.shorten(RestartSec=0)
        self.configure(ALONE, BOTH)
        self.start_other()
        self.systemctl("start")
        ctl("put", "a", "1")
        self.inside("kill", "-KILL", self.show("MainPID"))
        until("it is back", self.is_back)
        self.assertEqual(ctl("get", "a"), "a\n1")
        member = ctl("endpoint", "status").split(", ")[1]
        remove = ["detcdctl", "--endpoints=127.0.0.1:2479", "member", "remove", member]
        until("it is removed", lambda: "unhealthy cluster" not in run(*remove, fails=None))
        until("it is down", lambda: self.show("ActiveState") == "inactive")
        self.assertEqual(self.show("Result"), "success")

    def test_a_stop_needs_no_kill_and_leaves_no_socket(self) -> None:
        # Not in /run/detcd, which systemd would clear itself.
        self.configure("listen-client-urls: ", "listen-client-urls: unix:///var/lib/detcd/socket,unix:///run/detcd/s,")
        self.systemctl("enable", "--now")
        path = self.root / "var/lib/detcd/socket"
        ctl(f"--endpoints=unix://{path}", "put", "a", "watched")
        self.start("detcdctl", "watch", "a", "--rev=1").says("watched")
        with socket.create_connection(("127.0.0.1", 2379)) as unfinished:
            unfinished.sendall(b"GET /hea")
            self.systemctl("stop")
        self.assertEqual((self.show("Result"), self.show("ExecMainStatus")), ("success", "15"))
        self.assertEqual(self.show("StatusText"), "stopping")
        self.assertEqual(run("ss", "--no-header", "--listening", "--tcp"), "")
        self.assertFalse(path.exists())

    def test_the_journal_has_lines_with_their_priorities(self) -> None:
        self.configure("#log-outputs", "log-outputs")
        self.systemctl("start")
        self.assertEqual(self.entry(READY)["_SYSTEMD_UNIT"], "detcd.service")
        self.inside("chmod", "755", "/var/lib/detcd/data")
        self.systemctl("restart")
        self.systemctl("stop")
        self.inside("mkdir", "/var/lib/detcd/data/proxy")
        run(*self.enter, "systemctl", "start", "detcd", fails=True)
        for text, priority in ((READY, "6"), ("check file permission", "4"), ('"fatal"', "2")):
            entry = self.entry(text)
            fields = [entry[name] for name in ("PRIORITY", "SYSLOG_IDENTIFIER", "_TRANSPORT")]
            self.assertEqual(fields, [priority, "detcd", "journal"], text)
