"""Runs publish.py on programs that print a fixed report."""

import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import publish


class PublishTest(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(directory.name)
        Path("tests/conformance").mkdir(parents=True)
        for name in ["detcd", "detcd-bench", "etcd", "go"]:
            self.install(name, "true")

    def install(self, name, script):
        Path(name).write_text(f"#!/bin/sh\necho report\n{script}\n")
        Path(name).chmod(0o755)

    def measured_parts(self, *arguments):
        with (
            mock.patch("sys.argv", ["publish.py", "--programs=.", "--etcd=etcd", "--commit=1-dirty", *arguments]),
            mock.patch.dict(os.environ, PATH=os.getcwd()),
            mock.patch("builtins.print"),
            mock.patch("publish.write_pages"),
            mock.patch("publish.measure", wraps=publish.measure) as measure,
        ):
            publish.main()
        return measure.call_count

    def test_report_is_reused_only_with_the_same_settings_and_programs(self):
        self.assertEqual([self.measured_parts(), self.measured_parts(), self.measured_parts("--rounds=9")], [12, 0, 3])
        self.install("etcd", "# rebuilt")
        self.assertEqual(self.measured_parts(), 7)
        self.install("detcd", "# rebuilt")
        self.assertEqual(self.measured_parts(), 12)

    def test_part_with_its_own_table_is_published_alone(self):
        Path("docs").mkdir()
        page, other = Path("docs/performance.md"), "<!-- sick -->\nold\n<!-- end -->\n"
        page.write_text(f"<!-- key-watchers -->\n<!-- end -->\n{other}")
        report = """- 2 cores
- etcd: etcd Version: 3.7.5
| watchers of one key each | put to event p99 ms | 2.00 (1.00–3.00) | 7.00 (6.00–8.00) |
| watchers of the same key | put to event p99 ms | 60.00 (50.00–70.00) | %s |"""
        self.install("detcd-bench", f"echo '{report % '–'}'")
        with self.assertRaisesRegex(SystemExit, "lacks Watch p99 with 10,000 watchers"):
            self.measured_parts("--only=key-watchers")
        self.install("detcd-bench", f"echo '{report % '90.00'}'")
        self.measured_parts("--only=key-watchers")
        self.assertIn("same key, ms | 60.00 | 90.00 |\n\nCommit 1-dirty, beside etcd 3.7.5", page.read_text())
        self.assertTrue(page.read_text().endswith(other))

    def test_missed_goal_fails_the_run(self):
        self.install("go", "exit 1")
        for _ in ("first", "resumed"):
            with self.assertRaisesRegex(SystemExit, "missed a goal: sick, overload, leases"):
                self.measured_parts()
        self.install("go", "true")
        self.measured_parts("--only=sick")
        with self.assertRaisesRegex(SystemExit, "missed a goal: overload, leases"):
            self.measured_parts()
