"""Tables, as commands print them."""

from madkv.model.wording import tabulate


def test_a_column_is_as_wide_as_its_longest_cell_and_no_line_ends_in_spaces() -> None:
    rows = [("s0", "1,000,000", "a"), ("s10.0", "5", "")]
    assert tabulate(("node", "pairs", "prefix"), rows, right_aligned=("pairs",)) == [
        "node       pairs  prefix",
        "s0     1,000,000  a",
        "s10.0          5",
    ]


def test_a_table_without_rows_has_only_its_headings() -> None:
    assert tabulate(("node", "pairs"), []) == ["node  pairs"]
