"""Prints docs/reference/commands.md, from the help of the detcdctl and detcdutl on the PATH."""

import os
import re
import subprocess
from collections.abc import Iterator

INTRODUCTION = """# Commands of detcdctl and detcdutl

This page is the help of both tools in one place, for searching. [Tools](../tools.md) shows how to use them.
`make command-reference` generates the page, so edit the help in `ctl/` instead.
"""
# A section of the help that lists subcommands, and one of its lines.
COMMAND_LIST = re.compile(r"^[\w -]*[Cc]ommands:\n((?:  .*\n)+)", re.MULTILINE)
COMMAND = re.compile(r"^  (\S+)", re.MULTILINE)
GLOBAL_FLAGS_HINT = re.compile(r'^Use "detcdctl options".*\n', re.MULTILINE)


def output(*words: str) -> str:
    # The caller's variables and terminal must not change the page.
    environment = {"PATH": os.environ["PATH"]}
    result = subprocess.run(words, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True)
    return result.stdout


def sections(*words: str) -> Iterator[str]:
    """The section of a command, and those of its subcommands."""
    lists_global_flags = words == ("detcdctl", "options")
    text = output(*words) if lists_global_flags else output(*words, "--help")
    lines = GLOBAL_FLAGS_HINT.sub("", text).strip().splitlines()
    body = "\n".join(line.rstrip() for line in lines)
    heading = "##" if len(words) == 1 else "###"
    yield f"{heading} {' '.join(words)}\n\n```text\n{body}\n```\n"
    for name in COMMAND.findall("".join(COMMAND_LIST.findall(text))):
        if name != "help":
            yield from sections(*words, name)


def page() -> str:
    return "\n".join([INTRODUCTION, *sections("detcdctl"), *sections("detcdutl")])


if __name__ == "__main__":
    print(page(), end="")
