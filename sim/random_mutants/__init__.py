"""Tests detcd's tests with mutants that nobody chose. `make mutants-random` runs this package.

The mutants on the scoreboard are hand-picked, so they share the blind spots of the tests. Here, cargo-mutants lists
every small change to the code, and a random sample of them is checked.

Read `draw` (which mutants), `switches` (how they share a build), `checks` (what they face), `judge` (how they are
killed) and `ledger` (what is known so far).
"""
