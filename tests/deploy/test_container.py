"""Runs one member as PID 1 on the image's root file system: users, resource limits and misconfigured volumes."""

import json
import re
import signal
from pathlib import Path

from cgroups import Limits
from harness import READY, Process, Test, ctl, is_ok, run, wait_until
from image import IMAGE, STAGE, Container, stop, volume

OWNER = re.findall(rf"--chown=(\S+) \S+ {IMAGE['VOLUME']}\n", STAGE)[0]


class Containers(Test):
    def setUp(self) -> None:
        self.container = Container(volume(OWNER, 0o755))

    def serve(self) -> Process:
        member = self.container.start(self)
        member.wait_for_log(READY)
        return member

    def assert_start_fails(self, cause: str) -> None:
        member = self.container.start(self)
        self.assertEqual(member.wait(), 1)
        line = json.loads(member.log().splitlines()[-1])
        self.assertRegex(line["error"], f"/var/lib/detcd.*{cause}")
        self.assertTrue(line["hint"])

    def test_pid_1_serves_on_a_read_only_root_and_exits_on_signals(self) -> None:
        member = self.serve()
        pid = member.child_pids()[0]
        for line in (r"Name:\tdetcd", r"NSpid:.*\t1\n", r"Uid:\t[1-9]", r"CapEff:\t0+\n"):
            self.assertRegex(Path(f"/proc/{pid}/status").read_text(), line)
        self.assertIn("Read-only", run("touch", f"/proc/{pid}/root/file", fails=True))
        for command in (
            "detcdctl put a 1",
            "detcdctl defrag",
            "detcdctl snapshot save b",
            "detcdutl snapshot status b",
        ):
            run("nsenter", "--target", pid, "--mount", "--pid", "--root", "--wd", *f"/usr/local/bin/{command}".split())
        stop(member)
        member = self.serve()
        self.assertEqual(ctl("get", "a"), "a\n1")
        stop(member, signal.SIGINT)

    def test_pid_1_exits_on_sigterm_while_waiting_for_quorum(self) -> None:
        self.container.arguments += [
            "--initial-cluster=default=http://localhost:2380,other=http://localhost:2480",
            "--listen-metrics-urls=http://127.0.0.1:2381",
        ]
        member = self.container.start(self)
        wait_until("the metrics port responds", lambda: is_ok("127.0.0.1", 2381, "/metrics"))
        stop(member)

    def test_different_user_cannot_start_until_it_owns_the_volume(self) -> None:
        member = self.serve()
        ctl("put", "a", "1")
        stop(member)
        self.container.user = "1000620000:0"
        self.assert_start_fails("Permission denied")
        run("chown", "-R", self.container.user, self.container.volume)
        self.serve()
        self.assertEqual(ctl("get", "a"), "a\n1")

    def test_root_owned_volume_fails_startup(self) -> None:
        self.container.volume = volume("0:0", 0o755)
        self.assert_start_fails("Permission denied")

    def test_wrong_mount_point_fails_startup(self) -> None:
        self.container.mount_point = "/elsewhere"
        self.assert_start_fails("Read-only file system")

    def test_volume_root_can_be_the_data_directory(self) -> None:
        (self.container.volume / "lost+found").mkdir(mode=0o700)
        self.container.arguments = [f"--data-dir={self.container.mount_point}"]
        self.serve()
        ctl("put", "a", "1")

    def test_permissive_data_dir_warns_and_inaccessible_one_fails(self) -> None:
        member = self.serve()
        stop(member)
        self.assertNotIn("check file permission", member.log())
        (self.container.volume / "data").chmod(0o600)
        self.assert_start_fails("Permission denied")
        (self.container.volume / "data").chmod(0o777)
        self.assertIn("check file permission", self.serve().log())

    def test_store_larger_than_memory_limit_is_served_under_cpu_throttling(self) -> None:
        limits = self.container.limits = Limits(memory="192Mi", cpu="300m")
        # These flags limit the in-memory Raft log by entry count, regardless of entry size.
        self.container.arguments += ["--snapshot-count=10", "--snapshot-catchup-entries=10"]
        member = self.serve()
        for key in range(250):
            ctl("put", key, stdin="x" * 1_000_000)
        before = ctl("endpoint", "hashkv")
        ctl("defrag")
        stop(member)
        self.serve()
        self.assertEqual(ctl("endpoint", "hashkv"), before)
        self.assertTrue(limits.hit_memory_limit())
        self.assertTrue(limits.was_throttled())
