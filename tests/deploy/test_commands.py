"""Runs the manual's procedures for one member. Its other commands must parse, and name existing targets and tests."""

import os
import re
import shlex
import subprocess
import tempfile
import unittest
from pathlib import Path

import command_reference

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted(ROOT.glob("docs/**/*.md"))]
BLOCK = re.compile(r"```(\w*)\n(.*?)```", re.DOTALL)
PLACEHOLDERS = {"URL": "file://$PWD/archive", "ID": "1", "REVISION": "2", "ENDPOINT": "127.0.0.1:2379"}
MEMBER = "detcd --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://10.0.0.1:2379 --backup-url URL --data-dir d"


def filled(text):
    return re.sub(r"(?<= )[A-Z]+\b", lambda word: PLACEHOLDERS.get(word[0], word[0]), text)


def block_lines(text):
    for language, block in BLOCK.findall(text):
        for line in map(str.strip, block.replace("\\\n", " ").strip().splitlines()):
            if language == "sh" or language == "console" and line.startswith("$ "):
                yield line.removeprefix("$ ")


def section(page, heading):
    return list(block_lines((ROOT / "docs" / page).read_text().split(f"# {heading}")[1].split("\n#")[0]))


class Commands(unittest.TestCase):
    def commands(self, pattern):
        """The commands in code blocks and code spans, without leading variables."""
        lines = []
        for text in map(Path.read_text, PAGES):
            lines += [*block_lines(text), *re.findall(r"`([^`]+)`", BLOCK.sub("", text))]
        found = {match[1] for line in lines if (match := re.fullmatch(rf"(?:\w+=\S+ )*({pattern}.*)", line, re.DOTALL))}
        self.assertTrue(found, pattern)
        return sorted(found)

    def test_programs_know_each_subcommand_and_flag(self):
        for line in self.commands(r"detcd(?:ctl|utl)? "):
            with self.subTest(line):
                words = shlex.split(re.split(r" \| | 2?>| &|;", filled(line))[0], comments=True)
                # Prose may leave out a flag's value, which then takes the first --help.
                result = subprocess.run([*words, "--help", "--help"], capture_output=True, text=True, timeout=60)
                self.assertNotRegex(result.stderr, "unexpected argument|unrecognized subcommand|not defined")

    def test_reference_has_the_current_help(self):
        page = (ROOT / "docs/reference/commands.md").read_text()
        self.assertEqual(page, command_reference.page(), "run make command-reference")

    def test_make_knows_each_target(self):
        makefile = (ROOT / "Makefile").read_text()
        for line in self.commands("make "):
            for target in filter(re.compile("[a-z][a-z-]+").fullmatch, shlex.split(line, comments=True)[1:]):
                self.assertTrue(f"\n{target}:" in makefile, line)

    def test_each_test_filter_matches_a_test(self):
        manifests = [*ROOT.glob("*/Cargo.toml"), *ROOT.glob("server/*/Cargo.toml")]
        packages = {re.search(r'name = "(.*)"', path.read_text())[1]: path.parent for path in manifests}
        for line in self.commands("(?:cargo test -p|make sim-test ARGS=)"):
            words = line.replace("make sim-test ARGS=", "cargo test -p detcd-sim ").replace("'", "").split(" -- ")[0].split()
            directory = packages[words[3]]
            if "--test" in words:
                directory = directory / "tests" / words[words.index("--test") + 1]
            names = [
                "::".join([*path.relative_to(directory).with_suffix("").parts, test])
                for path in directory.rglob("*.rs")
                for test in re.findall(r"test\b.*\]\s+(?:#.*\s+)*(?:async )?fn (\w+)", path.read_text())
            ]
            self.assertTrue(any(words[-1] in name for name in names), line)

    def test_each_link_names_an_existing_heading(self):
        for page in PAGES:
            for target, anchor in re.findall(r"\]\(([^):#]*)#([^)]+)\)", page.read_text()):
                headings = re.findall(r"^#+ (.*)", (page.parent / (target or page.name)).read_text(), re.MULTILINE)
                with self.subTest(page=page.name, target=target):
                    self.assertIn(anchor, [re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-") for text in headings])


class Procedures(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        assert os.getpid() == 1, "run.sh provides the namespaces"
        subprocess.run("ip link set lo up && ip address add 10.0.0.1/32 dev lo", shell=True, check=True)

    def shell(self, *lines):
        """Each line must succeed. Members run in the background."""
        script = ["trap 'jobs -p | xargs -r kill; wait' EXIT"]
        for line in lines:
            line = filled(line).replace("/var/lib/detcd", "data")
            if line.startswith("detcd "):
                line = line.removesuffix("&") + " &\nuntil detcdctl endpoint health; do kill -0 $!; done"
            script.append(f"timeout 2 {line} || [ $? = 124 ]" if "/v3/watch" in line else line)
        directory = tempfile.mkdtemp(dir=os.environ["SCRATCH"])
        command = ["timeout", "120", "bash", "-exo", "pipefail", "-c", "\n".join(script)]
        result = subprocess.run(command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        self.assertEqual(result.returncode, 0, result.stderr[-6000:])
        return result.stdout

    def test_readme(self):
        output = self.shell(*section("../README.md", "detcd"))
        self.assertRegex(output, r"OK\nstored all changes up to revision 2 .*\nverified revision 2 .*hash a6932dbdbe5ed421")

    def test_getting_started(self):
        output = self.shell(*section("getting-started.md", "Start a member"), *section("getting-started.md", "Use the JSON"))
        self.assertRegex(output, r'(?s)greeting\nhello\n.*hello\n.*"created":true')
        self.assertNotIn('"code"', output)

    def test_continuous_backup(self):
        headings = ["From nothing", "Back up now", "Timelines"]
        lines = [line for heading in headings for line in section("continuous-backup.md", heading)]
        self.assertIn("greeting\nhello", self.shell(*lines, "kill $!; wait", "detcd --data-dir restored", "detcdctl get greeting"))

    def test_restores(self):
        save = [MEMBER, "detcdctl put kept yes", *section("backup-and-restore.md", "Take a snapshot"), "kill $!; wait"]
        for heading in ["from a backup", "for Kubernetes", "a continuous backup", "with automatic membership"]:
            restore = section("backup-and-restore.md", f"Restore {heading}")
            self.assertIn("PUT kept", self.shell(*save, *restore, "detcdutl history kept $(dirname $(find data -name member))"))

    def test_point_in_time_recovery(self):
        history, restore, replay = section("tools.md", "Point-in-time recovery of")
        mistake = ["detcdctl snapshot save night.db", "detcdctl put /app/mode idle", "detcdctl put /app/mode busy", "detcdctl del /app/mode"]
        for command in (restore, replay):
            output = self.shell(MEMBER, *mistake, "kill $!; wait", history, command, "detcd --data-dir r", "detcdctl get /app/mode")
            self.assertTrue(output.endswith("/app/mode\nbusy\n"), output)

    def test_quotas(self):
        lines = [line for heading in ["Prefix quotas for", "Prefix quota metrics", "Clear a NOSPACE"] for line in section("quotas.md", heading)]
        self.assertIn("Finished defragmenting", self.shell(MEMBER, *lines, *section("tools.md", "Diagnose")))

    def test_freeing_space(self):
        self.assertIn("compacted revision 2", self.shell(MEMBER, "detcdctl put /old/a b", *section("full-disk.md", "Free space")))

    def test_monitoring(self):
        self.assertIn("etcd_server_has_leader 1", self.shell(*section("monitoring.md", "Monitoring")))
