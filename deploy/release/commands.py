"""Runs commands in the repository's root."""

import os
import subprocess
import sys
from pathlib import Path

DEPLOY = Path(__file__).resolve().parent.parent


def output(*args: object, cwd: Path = DEPLOY.parent, env: dict[str, str] | None = None) -> str:
    command = [str(arg) for arg in args]
    variables = {**os.environ, "LC_ALL": "C", **(env or {})}
    result = subprocess.run(command, cwd=cwd, env=variables, stdout=subprocess.PIPE, encoding="utf-8", check=False)
    if result.returncode != 0:
        sys.exit(f"exit {result.returncode}: {' '.join(command)}")
    return result.stdout.strip()
