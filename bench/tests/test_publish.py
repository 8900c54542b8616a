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
        self.assertEqual([self.measured_parts(), self.measured_parts(), self.measured_parts("--rounds=9")], [8, 0, 1])
        self.install("etcd", "# rebuilt")
        self.assertEqual(self.measured_parts(), 3)
        self.install("detcd", "# rebuilt")
        self.assertEqual(self.measured_parts(), 8)

    def test_missed_goal_fails_the_run(self):
        self.install("go", "exit 1")
        for _ in ("first", "resumed"):
            with self.assertRaisesRegex(SystemExit, "missed a goal: sick, overload, leases"):
                self.measured_parts()
        self.install("go", "true")
        self.measured_parts("--only=sick")
        with self.assertRaisesRegex(SystemExit, "missed a goal: overload, leases"):
            self.measured_parts()
