"""One member as process 1 on the image's files: users, limits, and volumes that are not as they should be."""

import json
import re
import signal
from pathlib import Path

from cgroups import Limits
from harness import READY, Process, Test, ctl, is_ok, run, until
from image import IMAGE, STAGE, Container, stop, volume

OWNER = re.findall(rf"--chown=(\S+) \S+ {IMAGE['VOLUME']}\n", STAGE)[0]


class Containers(Test):
    def setUp(self) -> None:
        self.container = Container(volume(OWNER, 0o755))

    def serve(self) -> Process:
        member = self.container.start(self)
        member.says(READY)
        return member

    def refuse(self, cause: str) -> None:
        member = self.container.start(self)
        self.assertEqual(member.exit(), 1)
        line = json.loads(member.log().splitlines()[-1])
        self.assertRegex(line["error"], f"/var/lib/detcd.*{cause}")
        self.assertTrue(line["hint"])

    def test_process_1_serves_on_a_read_only_root_and_ends_at_signals(self) -> None:
        member = self.serve()
        pid = member.inner()[0]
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

    def test_process_1_ends_while_it_waits_for_its_cluster(self) -> None:
        self.container.arguments += [
            "--initial-cluster=default=http://localhost:2380,other=http://localhost:2480",
            "--listen-metrics-urls=http://127.0.0.1:2381",
        ]
        member = self.container.start(self)
        until("it waits", lambda: is_ok("127.0.0.1", 2381, "/metrics"))
        stop(member)

    def test_another_user_is_refused_until_the_volume_is_its_own(self) -> None:
        member = self.serve()
        ctl("put", "a", "1")
        stop(member)
        self.container.user = "1000620000:0"
        self.refuse("Permission denied")
        run("chown", "-R", self.container.user, self.container.volume)
        self.serve()
        self.assertEqual(ctl("get", "a"), "a\n1")

    def test_a_volume_of_root_is_refused(self) -> None:
        self.container.volume = volume("0:0", 0o755)
        self.refuse("Permission denied")

    def test_a_volume_in_the_wrong_place_is_refused(self) -> None:
        self.container.mount_point = "/elsewhere"
        self.refuse("Read-only file system")

    def test_the_volume_itself_may_be_the_data_directory(self) -> None:
        (self.container.volume / "lost+found").mkdir(mode=0o700)
        self.container.arguments = [f"--data-dir={self.container.mount_point}"]
        self.serve()
        ctl("put", "a", "1")

    def test_an_open_mode_is_warned_of_and_a_closed_one_refused(self) -> None:
        member = self.serve()
        stop(member)
        self.assertNotIn("check file permission", member.log())
        (self.container.volume / "data").chmod(0o600)
        self.refuse("Permission denied")
        (self.container.volume / "data").chmod(0o777)
        self.assertIn("check file permission", self.serve().log())

    def test_a_store_larger_than_the_memory_is_served_by_a_part_of_a_processor(self) -> None:
        limits = self.container.limits = Limits(memory="192Mi", cpu="300m")
        # The log in memory is bounded by the number of its entries, whatever their size.
        self.container.arguments += ["--snapshot-count=10", "--snapshot-catchup-entries=10"]
        member = self.serve()
        for key in range(250):
            ctl("put", key, given="x" * 1_000_000)
        before = ctl("endpoint", "hashkv")
        ctl("defrag")
        stop(member)
        self.serve()
        self.assertEqual(ctl("endpoint", "hashkv"), before)
        self.assertTrue(limits.memory_was_full())
        self.assertTrue(limits.was_throttled())
