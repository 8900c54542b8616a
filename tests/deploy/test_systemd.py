"""Runs the installed unit and sample configuration under a real systemd. Tests override only the unit's timeouts."""

import json
import socket
import time
from typing import Any

import cgroups
from harness import BUILT, DEPLOY, HERE, READY, Process, Test, ctl, directory, is_ok, require, run, wait_until

require("/usr/lib/systemd/systemd", "nsenter", "setpriv", "useradd", "strip", "ss")
INSTALLED = directory() / "local"
run(DEPLOY / "install.sh", BUILT, "/usr/local", INSTALLED)
ONE_MEMBER = "default=http://127.0.0.1:2380"
TWO_MEMBERS = f"{ONE_MEMBER},other=http://127.0.0.1:2480"


class Systemd(Test):
    def setUp(self) -> None:
        self.root = directory()
        join = 'echo $$ >"$0/cgroup.procs" && exec setsid unshare --cgroup --mount --pid --kill-child "$@"'
        boot = self.start("sh", "-c", join, cgroups.child(), HERE / "boot-systemd.sh", self.root, INSTALLED)
        # Until systemd runs, the namespace's root is still the host's, where no command may run.
        wait_until(
            "systemd is running",
            lambda: not boot.is_running() or run("pgrep", "-xP", boot.child.pid, "systemd", fails=None),
        )
        self.enter = ["nsenter", "--all", "--target", boot.child_pids()[0]]
        wait_until(
            "boot completes", lambda: run(*self.enter, "systemctl", "is-system-running", fails=None) == "running"
        )
        self.start(*self.enter, "journalctl", "--follow", "--all")
        self.inside("useradd", "--system", "detcd")
        self.inside("install", "-D", "-m", "644", "/usr/local/share/detcd/detcd.yaml", "/etc/detcd/detcd.yaml")

    def inside(self, *args: str) -> str:
        return run(*self.enter, *args)

    def systemctl(self, *args: str) -> str:
        return self.inside("systemctl", *args, "detcd")

    def show(self, name: str) -> str:
        return self.systemctl("show", "--value", "--property", name)

    def override_timeouts(self, **seconds: int) -> None:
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
        def matches() -> list[Any]:
            lines = self.inside("journalctl", "--quiet", "--all", "--output=json").splitlines()
            return [entry for entry in map(json.loads, lines) if text in entry["MESSAGE"]]

        wait_until(f"the journal has {text!r}", matches)
        return matches()[0]

    def has_restarted(self) -> bool:
        return self.show("NRestarts") != "0" and self.show("SubState") == "running"

    def start_other(self) -> Process:
        clients = [f"--{flag}-client-urls=http://127.0.0.1:2479" for flag in ("listen", "advertise")]
        peers = [f"--{flag}-peer-urls=http://127.0.0.1:2480" for flag in ("listen", "initial-advertise")]
        return self.start("detcd", "--name=other", f"--initial-cluster={TWO_MEMBERS}", *clients, *peers)

    def test_sandbox_allows_normal_operation(self) -> None:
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

    def test_start_timeout_is_extended_until_the_member_serves(self) -> None:
        self.override_timeouts(TimeoutStartSec=5)
        self.configure(ONE_MEMBER, TWO_MEMBERS)
        self.systemctl("start", "--no-block")
        time.sleep(7)
        self.assertEqual((self.show("SubState"), self.show("NRestarts")), ("start", "0"))
        wait_until("the status shows the wait", lambda: self.show("StatusText") == "waiting for quorum")
        self.start_other()
        self.systemctl("start")
        self.assertTrue(is_ok("127.0.0.1", 2379, "/readyz"))
        wait_until("the status shows serving", lambda: self.show("StatusText") == "serving clients")

    def test_watchdog_restarts_only_a_frozen_member(self) -> None:
        self.override_timeouts(WatchdogSec=5, RestartSec=0)
        self.configure(ONE_MEMBER, TWO_MEMBERS)
        other = self.start_other()
        self.systemctl("start")
        ctl("put", "a", "1")
        # Quorum loss must not trigger the watchdog.
        run("kill", "-STOP", other.child.pid)
        time.sleep(7)
        self.assertEqual(self.show("NRestarts"), "0")
        run("kill", "-CONT", other.child.pid)
        self.systemctl("kill", "--signal=STOP")
        self.entry("Failed with result 'watchdog'")
        wait_until("the member has restarted", self.has_restarted)
        self.assertEqual(ctl("get", "a"), "a\n1")

    def test_killed_member_restarts_and_removed_member_does_not(self) -> None:
        self.override_timeouts(RestartSec=0)
        self.configure(ONE_MEMBER, TWO_MEMBERS)
        self.start_other()
        self.systemctl("start")
        ctl("put", "a", "1")
        self.inside("kill", "-KILL", self.show("MainPID"))
        wait_until("the member has restarted", self.has_restarted)
        self.assertEqual(ctl("get", "a"), "a\n1")
        member = ctl("endpoint", "status").split(", ")[1]
        remove = ["detcdctl", "--endpoints=127.0.0.1:2479", "member", "remove", member]
        wait_until("the member is removed", lambda: "unhealthy cluster" not in run(*remove, fails=None))
        wait_until("the unit is inactive", lambda: self.show("ActiveState") == "inactive")
        self.assertEqual(self.show("Result"), "success")

    def test_stop_is_graceful_and_removes_sockets(self) -> None:
        # Not in /run/detcd, which systemd would clear itself.
        self.configure("listen-client-urls: ", "listen-client-urls: unix:///var/lib/detcd/socket,unix:///run/detcd/s,")
        self.systemctl("enable", "--now")
        path = self.root / "var/lib/detcd/socket"
        ctl(f"--endpoints=unix://{path}", "put", "a", "watched")
        self.start("detcdctl", "watch", "a", "--rev=1").wait_for_log("watched")
        with socket.create_connection(("127.0.0.1", 2379)) as unfinished:
            unfinished.sendall(b"GET /hea")
            self.systemctl("stop")
        self.assertEqual((self.show("Result"), self.show("ExecMainStatus")), ("success", "15"))
        self.assertEqual(self.show("StatusText"), "stopping")
        self.assertEqual(run("ss", "--no-header", "--listening", "--tcp"), "")
        self.assertFalse(path.exists())

    def test_journal_entries_have_priorities(self) -> None:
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
