"""Tests the campaign's scheduling, verdicts and ledger."""

import itertools
import os
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from campaign import CODE, JOB_TIMEOUT_SECONDS, Campaign, install, output_of, read_ledger, run, seconds
from random_mutants.__main__ import CODE_AND_TESTS


def play(campaign, jobs, status, output):
    for _ in range(jobs):
        if job := campaign.next_job([]):
            job.seconds = 1 if job.track == "swarm" else 5
            job.finish(status, output)
            campaign.done.append(job)
    return campaign


class CampaignTest(unittest.TestCase):
    def test_time_follows_the_shares_whatever_a_job_takes(self):
        campaign = play(Campaign({"swarm": ["swarm"], "liveness": ["liveness"]}, []), 160, 0, "30 passed")
        self.assertEqual([seconds(campaign.jobs(track)) for track in campaign.plan], [150, 50])

    def test_job_that_ran_nothing_fails(self):
        for track, name in [("liveness", "liveness"), ("fuzz", "wal"), ("mutants", "engine.Bug"), ("mutants", "broken_backup")]:
            self.assertTrue(play(Campaign({track: [name]}, []), 1, 0, "test result: ok. 0 passed").failures(), name)

    def test_fuzzer_gets_time_beyond_the_replay_of_its_corpus(self):
        campaign = play(Campaign({"fuzz": ["wal"]}, []), 1, 0, "#700\tINITED\nnumber_of_executed_units: 700")
        play(campaign, 1, 0, "#700\tINITED\nnumber_of_executed_units: 705")
        self.assertEqual([(job.command(Path())[-1], job.count) for job in campaign.done], [("30", 0), ("300", 5)])
        self.assertEqual(campaign.failures(), [])

    def test_fuzzer_leaves_no_temporary_files(self):
        with tempfile.TemporaryDirectory() as name:
            fuzzer = Path(name, "wal")
            fuzzer.write_text('#!/bin/sh\nmkdir "$TMPDIR/member" && exit 77')
            fuzzer.chmod(0o700)
            status = subprocess.call(["fuzz/run.sh", "wal", "1"], env={**os.environ, "FUZZERS": name, "TMPDIR": name})
            self.assertEqual((status, os.listdir(name)), (77, ["wal"]))

    def test_program_is_replaced_while_its_earlier_copy_runs(self):
        with tempfile.TemporaryDirectory() as name:
            program = Path(name, "sleep")
            install(Path(shutil.which("sleep")), program)
            with subprocess.Popen([program, "60"]) as running:
                try:
                    install(Path(shutil.which("true")), program)
                finally:
                    running.kill()
            self.assertEqual(program.read_bytes(), Path(shutil.which("true")).read_bytes())

    def test_mutant_is_searched_until_it_is_found_or_missed(self):
        found = play(Campaign({"mutants": ["engine.Bug"]}, []), 9, 0, "| `Bug` | x | 7 | Watch |\n1 found, 0 missed")
        self.assertEqual(([job.count for job in found.done], found.failures()), ([7], []))
        missed = play(Campaign({"mutants": ["engine.Bug"]}, []), 199, 1, "0 found, 1 missed")
        self.assertEqual(missed.failures(), [])
        self.assertIn("engine.Bug was not found", play(missed, 1, 1, "0 found, 1 missed").summary("c"))

    def test_random_mutants_run_one_job_at_a_time_until_none_is_left(self):
        campaign = Campaign({"random-mutants": ["random-mutants"]}, [])
        self.assertIsNone(campaign.next_job([campaign.next_job([])]))
        play(campaign, 2, 0, "killed_by_tests: a\nunviable: b\nsurvived: c\n- 10 left to check")
        play(campaign, 9, 0, "killed_by_simulation: d\n- 0 left to check")
        self.assertEqual(([job.count for job in campaign.done], campaign.failures()), ([2, 2, 1], []))

    def test_unexplained_random_mutant_fails_the_campaign_once(self):
        campaign = play(Campaign({"random-mutants": ["random-mutants"]}, []), 9, 1, "survived: a\n- 10 left to check")
        self.assertEqual(len(campaign.failures()), 1)

    def test_change_that_may_kill_a_random_mutant_starts_a_new_campaign(self):
        self.assertEqual([path for path in CODE_AND_TESTS if not any(map(Path(path).is_relative_to, CODE))], [])

    def test_resumed_campaign_keeps_failures_and_marks_despite_a_torn_line(self):
        with tempfile.TemporaryDirectory() as name:
            simulator, ledger = Path(name, "detcd-sim"), Path(name, "ledger.jsonl")
            for marks, status in [("A, B", 1), ("B, C", 0)]:
                simulator.write_text(f"#!/bin/sh\necho 'not reached: [{marks}] 29 passed'; exit {status}")
                simulator.chmod(0o700)
                with ledger.open("a") as file:
                    file.write('{"track": "sw')
                campaign = Campaign({"swarm": ["swarm"]}, read_ledger(ledger))
                run(campaign, Path(name), seconds(campaign.done) + 1e-6, 1)
            self.assertEqual([job.is_failed for job in read_ledger(ledger)], [True, False])
            self.assertEqual(campaign.failures(), [path.name for path in Path(name).glob("*.log")])
            self.assertIn("never reached: B\n", campaign.summary("c"))

    def test_job_is_charged_its_cpu_time(self):
        with tempfile.TemporaryDirectory() as name, mock.patch("campaign.reaped_cpu_seconds", side_effect=range(0, 10**6, 7)):
            Path(name, "detcd-sim").symlink_to(shutil.which("true"))
            campaign = Campaign({"swarm": ["swarm"]}, [])
            run(campaign, Path(name), 1e-6, 1)
            self.assertEqual(seconds(campaign.done), 7)

    def test_timeout_signals_the_children_of_a_job(self):
        with tempfile.TemporaryDirectory() as name:
            simulator, campaign = Path(name, "detcd-sim"), Campaign({"swarm": ["swarm"]}, [])
            simulator.write_text(f"#!/bin/sh\ntrap : TERM\nsh -c ': >{name}/started; exec sleep 60'\necho child: $?")
            simulator.chmod(0o700)
            clock = itertools.chain([0], iter(lambda: Path(name, "started").exists() * (JOB_TIMEOUT_SECONDS + 1), None))
            with mock.patch("campaign.time.monotonic", side_effect=clock):
                run(campaign, Path(name), 1e-6, 1)
            self.assertIn("child: 143", Path(name, *campaign.failures()).read_text())

    def test_job_that_ignores_sigterm_is_killed(self):
        with tempfile.TemporaryDirectory() as name:
            simulator, campaign = Path(name, "detcd-sim"), Campaign({"swarm": ["swarm"]}, [])
            simulator.write_text(f"#!/bin/sh\ntrap '' TERM\n: >{name}/started\nsleep 20\necho 30 passed")
            simulator.chmod(0o700)
            clock = itertools.chain([0], iter(lambda: Path(name, "started").exists() * 1e6, None))
            with mock.patch("campaign.time.monotonic", side_effect=clock):
                run(campaign, Path(name), 1e-6, 1)
            self.assertTrue(campaign.failures())

    def test_interrupted_job_leaves_no_log(self):
        with tempfile.TemporaryDirectory() as name, mock.patch("campaign.time.sleep", side_effect=KeyboardInterrupt):
            Path(name, "detcd-sim").symlink_to(shutil.which("true"))
            self.assertRaises(KeyboardInterrupt, run, Campaign({"swarm": ["swarm"]}, []), Path(name), 1e-6, 1)
            self.assertEqual(os.listdir(name), ["detcd-sim"])

    def test_failed_build_names_its_command(self):
        self.assertRaisesRegex(SystemExit, "`false x` failed", output_of, "false", "x")

    def test_summary_omits_a_track_that_is_not_selected(self):
        self.assertNotIn("| mutants", Campaign({"swarm": ["swarm"]}, []).summary("c"))

    def test_job_has_its_own_process_group_in_the_same_session(self):
        with tempfile.TemporaryDirectory() as name:
            simulator, campaign = Path(name, "detcd-sim"), Campaign({"swarm": ["swarm"]}, [])
            check = f"assert (os.getpgrp(), os.getsid(0)) == (os.getpid(), {os.getsid(0)})"
            simulator.write_text(f"#!{sys.executable}\nimport os\n{check}\nprint('1 passed')")
            simulator.chmod(0o700)
            run(campaign, Path(name), 1e-6, 1)
            self.assertEqual(campaign.failures(), [])
