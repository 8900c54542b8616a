"""Copies the commands of the first section of docs/deploy.md into one shell. They must print what the page shows."""

import os
import re

from harness import BUILT, DEPLOY, Test, directory, need, run

need("openssl", "curl", "jq", "prometheus", "strip")


class Manual(Test):
    def test_a_secured_cluster_of_three_with_alerts(self) -> None:
        section = (DEPLOY / "../docs/deploy.md").read_text().split("\n## ")[1]
        commands = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL))
        shown = "".join(re.findall(r"```text\n(.*?)```", section, re.DOTALL))
        self.assertTrue(commands and shown)
        prefix = directory()
        run(DEPLOY / "install.sh", BUILT, prefix)
        path = f"PATH={prefix}/bin:{os.environ['PATH']}"
        shell = self.start("env", path, "ETCDCTL_COMMAND_TIMEOUT=30s", "bash", "-euo", "pipefail", "-c", commands)
        self.assertEqual(shell.exit(), 0)
        for line in shown.splitlines():
            self.assertIn(line, shell.log().splitlines())
