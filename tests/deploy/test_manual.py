"""Runs the commands in the first section of docs/deploy.md in one shell, and checks the documented output."""

import os
import re

from harness import BUILT, DEPLOY, Test, directory, require, run

require("openssl", "curl", "jq", "prometheus", "strip")


class Manual(Test):
    def test_secured_three_member_cluster_with_alerts(self) -> None:
        section = (DEPLOY / "../docs/deploy.md").read_text().split("\n## ")[1]
        commands = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL))
        expected = "".join(re.findall(r"```text\n(.*?)```", section, re.DOTALL))
        self.assertTrue(commands and expected)
        prefix = directory()
        run(DEPLOY / "install.sh", BUILT, prefix)
        path = f"PATH={prefix}/bin:{os.environ['PATH']}"
        shell = self.start("env", path, "ETCDCTL_COMMAND_TIMEOUT=30s", "bash", "-euo", "pipefail", "-c", commands)
        self.assertEqual(shell.wait(), 0)
        for line in expected.splitlines():
            self.assertIn(line, shell.log().splitlines())
