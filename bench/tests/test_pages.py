"""Tests how the reports become tables."""

import unittest

from pages import MissingFigure, Reports, filled, request_rows, sick_rows, sick_shares, table

REQUESTS = """
| put 1000 | requests/s | 3000 (2900–3100) | 1000 (900–1100) | 3.00 | at least 2 × etcd | pass |
| put 1000 | p50 ms | 1.00 | 4.00 | 0.25 | – | – |
| put 1000 | p99 ms | 2.00 (1.00–3.00) | 1234.56 (5.00–2000.00) | 0.00 (0.00–0.20) | at most 0.5 × etcd | pass |
| put 1000 | CPU µs/request | 30.0 (29.0–31.0) | 60.0 | 0.50 (0.48–0.52) | at most 0.4 × etcd | **missed** |
| cluster put many | p99 ms | 5.00 | 10.00 | 0.50 | – | – |
"""


class PagesTest(unittest.TestCase):
    def test_table_has_the_medians_of_both_servers_and_not_their_ratios(self):
        text = table("Load", request_rows(Reports({"requests": REQUESTS})))
        self.assertEqual(text.splitlines()[2:], ["| put | 1,000 | 3,000 | 1,000 | 2.00 | 1,235 | 30.0 | 60.0 |"])

    def test_drill_that_ended_early_is_not_published(self):
        with self.assertRaises(MissingFigure):
            sick_rows(Reports({"sick": "| ddd | isolated | leader | 100.0 % | 5 ms | 6 ms | 0 |"}))

    def test_chart_gets_each_servers_shares_by_second(self):
        report = (
            "| ddd | isolated | leader | 100.0 % | 5 ms | 6 ms | 0 | 100 71 100 |\n"
            "| eee | isolated | leader | 66.6 % | 2002 ms | 9 ms | 2 | 100 60 67 |\n"
        )
        shares = sick_shares(Reports({"sick": report}), "isolated", "leader")
        self.assertEqual(shares, {"detcd": [100, 71, 100], "etcd": [100, 60, 67]})

    def test_only_the_text_between_markers_is_replaced(self):
        page = "a\n<!-- one -->\n\n{}\n\n<!-- end -->\nb\n<!-- two -->\n\n{}\n\n<!-- end -->\n"
        self.assertEqual(filled(page.format("old", "old"), {"one": "1", "two": "2"}), page.format(1, 2))
