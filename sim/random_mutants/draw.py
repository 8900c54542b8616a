"""Lists the mutants of the selected areas, and puts them in a random order that edits to the code do not disturb."""

import collections
import dataclasses
import fnmatch
import hashlib
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple


@dataclasses.dataclass(frozen=True)
class Area:
    name: str
    # Patterns of its files. `*` also matches a slash.
    files: tuple[str, ...]
    # The kinds of simulation and the modules of `sim/tests/scenarios` that exercise it.
    kinds: tuple[str, ...]
    scenarios: tuple[str, ...]


ADMISSION = ("core/src/admission.rs", "core/src/overload/*", "core/src/quota/*", "core/src/memory*", "server/services/src/admission/*")
AREAS = [
    Area("Raft", ("core/src/raft/*",), ("cluster", "swarm"), ("departure", "simultaneous_changes")),
    Area("apply", ("core/src/apply/*",), ("users", "swarm"), ("users",)),
    Area("leases", ("core/src/lease/*",), ("cluster", "swarm"), ("lease_races", "renewals")),
    Area("MVCC", ("core/src/mvcc/*",), ("engine", "swarm"), ()),
    Area("auth", ("core/src/auth*",), ("users",), ("users",)),
    Area("admission", ADMISSION, ("swarm",), ("overload", "watch_priority")),
    Area("repair", ("core/src/integrity/*", "io/src/repair/*"), ("cluster", "swarm"), ("repair", "recovery")),
]
PACKAGES = ["detcd-core", "detcd-io", "detcd-services"]
# A member runs neither the harness of the Raft library nor the hand-picked mutants.
EXCLUDED_FILES = ["core/src/raft/harness/*", "*mutants.rs"]
# A guard or an item that belongs to a hand-picked mutant. rustfmt aligns its closing brace with its first line.
INJECTED_BLOCK = re.compile(r"^( *)(?:if mutated!|#\[cfg\(mutants\)\]\n.*\{$).*\n(?:.*\n)*?\1\}", re.MULTILINE)


class Position(NamedTuple):
    """Both count from 1, and the column counts characters."""

    line: int
    column: int

    def offset(self, source: str) -> int:
        return sum(len(line) + 1 for line in source.split("\n")[: self.line - 1]) + self.column - 1


@dataclasses.dataclass(frozen=True)
class Mutant:
    # The file and the change. It has no line number, so it outlasts edits to other functions.
    name: str
    area: Area
    package: str
    file: str
    start: Position
    end: Position
    replacement: str
    # The offsets between the braces of its function. Empty if it can have no switch.
    body: range = range(0)
    # Its switch.
    number: int = 0

    def applied_to(self, source: str) -> str:
        return source[: self.start.offset(source)] + self.replacement + source[self.end.offset(source) :]

    def is_in_injected_code(self, source: str) -> bool:
        start, end = self.start.offset(source), self.end.offset(source)
        return any(block.start() <= start and end <= block.end() for block in INJECTED_BLOCK.finditer(source))


def matches(file: str, patterns: tuple[str, ...] | list[str]) -> bool:
    return any(fnmatch.fnmatch(file, pattern) for pattern in patterns)


def body_of(function: dict[str, Any] | None, source: str) -> range:
    """Two copies of a body may not both return `impl Trait`, because their closures have different types."""
    if function is None or "impl" in function["return_type"]:
        return range(0)
    start, end = Position(**function["span"]["start"]), Position(**function["span"]["end"])
    # rustfmt ends a signature with a line that is aligned with the closing brace.
    signature = re.compile(rf"^ {{{end.column - 2}}}(?:[^ /\n].*)?\{{$", re.MULTILINE)
    opening = signature.search(source, Position(start.line, 1).offset(source), end.offset(source))
    return range(opening.end(), end.offset(source) - 1) if opening else range(0)


def parse(listing: list[dict[str, Any]], tree: Path) -> list[Mutant]:
    """Takes the output of `cargo mutants --list --json`. If a function has the same change twice, the second gets `#2`."""
    mutants: list[Mutant] = []
    occurrences: collections.Counter[str] = collections.Counter()
    for entry in listing:
        file = entry["file"]
        area = next((area for area in AREAS if matches(file, area.files)), None)
        if area is None or matches(file, EXCLUDED_FILES):
            continue
        name = re.sub(r":\d+:\d+: ", ": ", entry["name"], count=1)
        start, end = Position(**entry["span"]["start"]), Position(**entry["span"]["end"])
        source = (tree / file).read_text()
        body = body_of(entry["function"], source)
        mutant = Mutant(name, area, entry["package"], file, start, end, entry["replacement"], body, len(mutants))
        if mutant.is_in_injected_code(source):
            continue
        occurrences[name] += 1
        if occurrences[name] > 1:
            mutant = dataclasses.replace(mutant, name=f"{name} #{occurrences[name]}")
        mutants.append(mutant)
    return mutants


def shuffled(mutants: list[Mutant], seed: int) -> list[Mutant]:
    """Sorts by a hash of the name. Unlike a shuffle, this keeps the order of the others if code is added or removed."""
    return sorted(mutants, key=lambda mutant: hashlib.sha256(f"{seed} {mutant.name}".encode()).digest())


def draw(tree: Path, seed: int) -> list[Mutant]:
    if not shutil.which("cargo-mutants"):
        sys.exit("random mutants need `cargo install --locked cargo-mutants`")
    command = ["cargo", "mutants", "--list", "--json", *(f"--package={package}" for package in PACKAGES)]
    # This only saves time. For cargo-mutants, `*` matches no slash.
    command += [f"--file={pattern}{below}" for area in AREAS for pattern in area.files for below in ("", "/**")]
    listing = subprocess.run(command, cwd=tree, stdout=subprocess.PIPE, check=False)
    if listing.returncode != 0:
        sys.exit("cargo-mutants failed to list the mutants")
    return shuffled(parse(json.loads(listing.stdout), tree), seed)
