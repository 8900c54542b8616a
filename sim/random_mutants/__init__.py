"""Tests detcd's tests with mutants that nobody chose. `make mutants-random` runs this package.

The mutants on the scoreboard are hand-picked, so they share the blind spots of the tests. Here, cargo-mutants lists
every small change to the code, and a random sample of them is checked.

Read `draw` (which mutants), `checks` (how one is killed), `ledger` (what is known so far) and `__main__`.
"""
