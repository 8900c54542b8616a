"""Puts many mutants into one build, each behind a switch. A build for each mutant would take longer than its tests.

A function starts with one mutated copy of its body for each of its mutants:

    fn is_due(&self) -> bool {
        if crate::switches::is_on(17) { return { self.due <= self.now }; }
        self.due < self.now
    }
"""

import collections
import dataclasses
from pathlib import Path

from .draw import Mutant

# The numbers of the mutants that a program turns on, separated by spaces.
VARIABLE = "RANDOM_MUTANTS"
CORE = "core/src/lib.rs"
# A `const fn` can read a static, but not the environment. So the switches are set before `main`.
SWITCHES = """
#[allow(unsafe_code)]
pub mod switches {
    extern crate std;
    static mut ON: [bool; 1 << 16] = [false; 1 << 16];
    pub const fn is_on(number: usize) -> bool {
        unsafe { ON[number] }
    }
    extern "C" fn set() {
        for number in std::env::var("VARIABLE").unwrap_or_default().split_whitespace() {
            unsafe { ON[number.parse::<usize>().unwrap()] = true };
        }
    }
    #[used]
    #[cfg_attr(target_os = "linux", unsafe(link_section = ".init_array"))]
    #[cfg_attr(target_os = "macos", unsafe(link_section = "__DATA,__mod_init_func"))]
    static SET: extern "C" fn() = set;
}
""".replace("VARIABLE", VARIABLE)


@dataclasses.dataclass(frozen=True)
class Copy:
    """The lines of a file that hold a mutated copy of a body."""

    mutant: Mutant
    lines: range

    def has_any_of(self, lines: frozenset[tuple[str, int]]) -> bool:
        return any(file.endswith(self.mutant.file) and line in self.lines for file, line in lines)


def with_copies(source: str, mutants: list[Mutant]) -> tuple[str, list[Copy]]:
    text, copies, done = "", [], 0
    for mutant in sorted(mutants, key=lambda mutant: mutant.body.start):
        start, end = mutant.body.start, mutant.body.stop
        text += source[done:start] + "\n"
        done = start
        body = source[start : mutant.start.offset(source)] + mutant.replacement + source[mutant.end.offset(source) : end]
        crate = "crate" if mutant.package == "detcd-core" else "detcd_core"
        first_line = text.count("\n") + 1
        text += f"if {crate}::switches::is_on({mutant.number}) {{ return {{{body}}}; }}\n"
        copies.append(Copy(mutant, range(first_line, text.count("\n") + 1)))
    return text + source[done:], copies


def install(tree: Path, mutants: list[Mutant]) -> list[Copy]:
    """Edits the unchanged code in `tree`."""
    copies = []
    for file in {mutant.file for mutant in mutants}:
        text, added = with_copies((tree / file).read_text(), [mutant for mutant in mutants if mutant.file == file])
        (tree / file).write_text(text)
        copies += added
    (tree / CORE).write_text((tree / CORE).read_text() + SWITCHES)
    return copies


def compatible_groups(mutants: list[Mutant]) -> list[list[Mutant]]:
    """Separates the mutants of one function, because only its first copy that is on would run."""
    groups: dict[int, list[Mutant]] = collections.defaultdict(list)
    seen: collections.Counter[tuple[str, range]] = collections.Counter()
    for mutant in mutants:
        groups[seen[mutant.file, mutant.body]].append(mutant)
        seen[mutant.file, mutant.body] += 1
    return list(groups.values())
