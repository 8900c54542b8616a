"""Runs the worked examples of docs/corruption.md and docs/full-disk.md, and checks the output that they show.

A test causes the damage and starts and stops the members. The commands and their output come from the page.
"""

import itertools
import os
import re
import subprocess
import textwrap
import time
from dataclasses import dataclass
from pathlib import Path

from harness import DEPLOY, READY, TIMEOUT, Test, ctl, directory, is_ok, require, run, wait_until

require("curl", "mount")

HOSTS = {"m0": "10.0.0.1", "m1": "10.0.0.2", "m2": "10.0.0.3"}
# Without a Raft snapshot, a member rebuilds its store from the WAL instead of asking a peer.
EARLY_SNAPSHOT = "--snapshot-count=5"
# A member notices free space within a second, so writes that fail for this long will keep failing.
LASTING_SHORTAGE_SECONDS = 3
# A command that changes nothing is repeated until its output matches.
READ_ONLY = re.compile(r"(grep|curl|tail) |.* (get|endpoint) ")
# These Raft indexes depend on the order of a cluster's first entries.
VOLATILE = re.compile(r'(?:(?<=next )|(?<=entries )|(?<=\d to )|(?<="last_intact":)|(?<="synced":))\d+')


def setUpModule() -> None:
    for host in HOSTS.values():
        run("ip", "address", "add", f"{host}/32", "dev", "lo")


@dataclass
class Step:
    command: str
    shown: list[str]

    def matches(self, output: str, numbers_vary: bool) -> bool:
        """Whether the shown lines appear in order. `…` stands for any text."""
        lines = iter(output.splitlines())
        for shown in self.shown:
            parts = (re.compile(r"\d+") if numbers_vary else VOLATILE).split(shown)
            pattern = r"\d+".join(map(re.escape, parts)).replace("…", ".*")
            if shown != "…" and not any(re.fullmatch(pattern, line) for line in lines):
                return False
        return True

    def check(self, numbers_vary: bool = False) -> str:
        outputs: list[str] = []

        def attempt() -> bool:
            fails = any(line.startswith("Error: ") for line in self.shown)
            is_repeatable = READ_ONLY.match(self.command)
            outputs.append(run("bash", "-c", self.command, fails=None if is_repeatable else fails))
            is_match = self.matches(outputs[-1], numbers_vary)
            assert is_match or is_repeatable
            return is_match

        try:
            wait_until("the output matches", attempt)
        except AssertionError as error:
            actual = outputs[-1] if outputs else error
            raise AssertionError("\n".join([self.command, "-- the page shows", *self.shown, f"-- got\n{actual}"]))
        return outputs[-1]


def blocks(page: str, heading: str) -> list[list[Step]]:
    """The console blocks between a heading and the next one."""
    section = (DEPLOY / "../docs" / page).read_text().split(f"# {heading}\n")[1].split("\n#")[0]
    found = []
    for block in re.findall(r"```console\n(.*?) *```", section, re.DOTALL):
        steps = [text.splitlines() for text in re.split(r"^\$ ", textwrap.dedent(block), flags=re.MULTILINE)[1:]]
        found.append([Step(lines[0], lines[1:]) for lines in steps])
    return found


def check(block: list[Step]) -> None:
    for step in block:
        step.check()


def head(path: Path) -> bytes:
    """The used part of a preallocated file."""
    with path.open("rb") as file:
        return file.read(1 << 20)


def damage(path: Path, original: bytes, replacement: bytes) -> None:
    """Overwrites each occurrence in place, so that a running member sees the change."""
    offsets = [found.start() for found in re.finditer(original, head(path))]
    assert offsets, f"{original!r} is not in {path}"
    with path.open("r+b", buffering=0) as file:
        for offset in offsets:
            os.pwrite(file.fileno(), replacement, offset)


def store(data_dir: str) -> Path:
    return Path(data_dir, "member/lmdb/data.mdb")


def wal(data_dir: str) -> Path:
    return max(Path(data_dir, "member/wal").glob("*.wal"))


class Examples(Test):
    def setUp(self) -> None:
        os.chdir(directory())
        self.members: dict[str, subprocess.Popen] = {}
        self.flags = [EARLY_SNAPSHOT]

    def tearDown(self) -> None:
        for member in self.members.values():
            member.kill()
            member.wait()

    def spawn(self, name: str, *flags: str) -> None:
        """Starts a member in the working directory, because the page shows relative paths."""
        with open(f"{name}.log", "w") as log:
            self.members[name] = subprocess.Popen(["detcd", *flags], stderr=log)

    def wait_until_ready(self, *names: str) -> None:
        for name in names:
            wait_until(f"{name} is ready", lambda: READY in Path(f"{name}.log").read_text())

    def start_single(self, name: str, *flags: str) -> None:
        self.spawn(name, *flags)
        self.wait_until_ready(name)

    def start_in_cluster(self, *names: str) -> None:
        cluster = ",".join(f"{name}=http://{host}:2380" for name, host in HOSTS.items())
        for name in names:
            client, peer = f"http://{HOSTS[name]}:2379", f"http://{HOSTS[name]}:2380"
            client_flags = [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
            peer_flags = [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
            identity = [f"--name={name}", f"--data-dir={name}", f"--initial-cluster={cluster}"]
            self.spawn(name, *identity, *client_flags, *peer_flags, *self.flags)

    def stop(self, *names: str) -> None:
        for name in names:
            self.members[name].terminate()
            self.members[name].wait(TIMEOUT)

    def write_keys(self, host: str, data_dir: str) -> None:
        """Writes revisions 2 to 8, and waits until a store has committed them."""
        ctl(f"--endpoints={host}:2379", "put", "account", "balance=1000")
        for value in [*["earlier"] * 5, "intact"]:
            ctl(f"--endpoints={host}:2379", "put", "other", value)
        wait_until("the store has the last write", lambda: b"intact" in head(store(data_dir)))
        wait_until("there is a Raft snapshot", lambda: list(Path(data_dir, "member/snap").glob("*.snap")))

    def start_cluster_with_keys(self) -> None:
        self.start_in_cluster(*HOSTS)
        self.wait_until_ready(*HOSTS)
        self.write_keys(HOSTS["m0"], "m1")

    def mount_small_volume(self) -> None:
        Path("disk").mkdir()
        run("mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", "disk")
        self.start_single("m0", "--data-dir=disk/m0")
        ctl("put", "kept", "yes")

    def write_until_the_disk_is_full(self, value_bytes: int) -> None:
        """A few rejections are not enough, because a member can end a shortage by purging its WAL."""
        numbers = itertools.count()

        def put() -> bool:
            command = ["detcdctl", "put", f"/old/{next(numbers)}"]
            result = subprocess.run(command, input=os.urandom(value_bytes), capture_output=True, timeout=TIMEOUT)
            return result.returncode == 0

        accepted_at = time.monotonic()
        while time.monotonic() < accepted_at + LASTING_SHORTAGE_SECONDS:
            if put():
                accepted_at = time.monotonic()

    def wait_for_disk_space(self) -> None:
        wait_until("the disk has space", lambda: "\netcd_disk_full 0\n" in run("curl", "-s", "127.0.0.1:2379/metrics"))

    def test_member_restores_a_value_and_repairs_its_store(self) -> None:
        [value] = blocks("corruption.md", "How a member restores a value")
        [repair] = blocks("corruption.md", "How a member repairs its store")
        stuck, finished = blocks("corruption.md", "A repair does not finish")
        self.start_cluster_with_keys()
        damage(store("m1"), b"balance=1000", b"balance=9000")
        check(value)
        damage(store("m1"), b"account", b"acc0unt")
        check(repair)
        self.stop(*HOSTS)
        Path("m1/member/corrupt").touch()
        self.start_in_cluster("m1")
        check(stuck)
        self.start_in_cluster("m0")
        check(finished)

    def test_wal_repair_waits_for_a_quorum(self) -> None:
        stuck, finished = blocks("corruption.md", "A WAL repair does not finish")
        self.start_cluster_with_keys()
        self.stop("m1", "m2")
        damage(wal("m1"), b"intact", b"intAct")
        self.start_in_cluster("m1")
        check(stuck)
        self.start_in_cluster("m2")
        check(finished)

    def test_single_member_is_salvaged(self) -> None:
        [symptoms] = blocks("corruption.md", "A single member")
        [verify] = blocks("corruption.md", "Verify a data directory or a backup")
        salvage, restore, restored = blocks("corruption.md", "Salvage the intact keys")
        self.start_single("detcd", EARLY_SNAPSHOT)
        self.write_keys("127.0.0.1", "default.etcd")
        self.stop("detcd")
        damage(store("default.etcd"), b"balance=1000", b"balance=9000")
        self.start_single("detcd", EARLY_SNAPSHOT)
        check(symptoms)
        self.stop("detcd")
        verify[0].check(numbers_vary=True)
        check(salvage + restore)
        self.start_single("detcd", "--data-dir=restored")
        check(restored)

    def test_single_member_starts_with_its_intact_entries(self) -> None:
        refused, forced = blocks("corruption.md", "Start with what is intact")
        # The writes must be only in the WAL.
        self.start_single("detcd", "--backend-batch-interval=1h")
        for key, value in [("a", "first"), ("b", "second"), ("c", "third")]:
            ctl("put", key, value)
        self.members["detcd"].kill()
        self.members["detcd"].wait()
        damage(wal("default.etcd"), b"second", b"sEcond")
        self.spawn("detcd")
        self.assertEqual(self.members["detcd"].wait(TIMEOUT), 1)
        check(refused)
        self.start_single("detcd", "--force-new-cluster")
        check(forced)
        self.assertEqual(ctl("get", "--prefix", "", "--keys-only"), "a")

    def test_inconsistent_member_is_repaired(self) -> None:
        find, compare, mark, repaired, disarm = blocks("corruption.md", "Inconsistent members: the CORRUPT alarm")
        self.flags.append("--store-scrub-interval=500ms")
        self.start_cluster_with_keys()
        self.stop("m1")
        # etcd's database has no checksums, so the import gives the wrong value a valid one.
        Path("m1").rename("m1.old")
        run("detcdutl", "export", "--data-dir=m1.old", "--output-dir=m1")
        damage(Path("m1/member/snap/db"), b"balance=1000", b"balance=9000")
        self.start_in_cluster("m1")
        check(find + compare)
        self.stop("m1")
        check(mark)
        self.start_in_cluster("m1")
        check(repaired + disarm)
        for host in HOSTS.values():
            wait_until(f"{host} is ready", lambda: is_ok(host, 2379, "/readyz"))

    def test_another_program_fills_the_disk(self) -> None:
        symptoms, (delete, *recovered) = blocks("full-disk.md", "Example: another program fills the disk")
        self.mount_small_volume()
        run("cp", "/dev/zero", "disk/unrelated.log", fails=True)
        self.write_until_the_disk_is_full(300_000)
        check(symptoms)
        delete.check()
        self.wait_for_disk_space()
        check(recovered)

    def test_store_fills_the_disk(self) -> None:
        [[rejected, delete, read, compact, defragment, accepted]] = blocks(
            "full-disk.md", "Example: the store fills the disk"
        )
        self.mount_small_volume()
        self.write_until_the_disk_is_full(1_000_000)
        rejected.check()
        delete.check(numbers_vary=True)
        revision = read.check(numbers_vary=True).split()[-1]
        compact.command = re.sub(r"\d+", revision, compact.command)
        compact.check(numbers_vary=True)
        defragment.check()
        self.wait_for_disk_space()
        accepted.check()
