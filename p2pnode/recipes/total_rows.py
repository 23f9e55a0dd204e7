"""Find the rows of totals and subtotals that a spreadsheet has among its examples.

A name such as "Total" may be a company's, and a small number may equal a sum by chance. So a row
needs such a name and sums in half of its columns, or else sums of many rows in all of them.
"""

from contextlib import suppress

import numpy as np

from p2pnode.errors import ConfigError
from p2pnode.recipes.readings import Floats, Mask
from p2pnode.recipes.table import Table

_WORDS = (
    "total|totals|totale|totaal|grand total|sub-?total|sum|summe|somme|suma|gesamt|insgesamt"
    "|gesamtsumme|zwischensumme|ergebnis|gesamtergebnis"
)
_MEANS = "average|mean|mittelwert|durchschnitt|moyenne"
UNNAMED_ROWS_MIN = 5
TOLERANCE = 1e-3  # The cells may be rounded.
LEVELS_MAX = 1000  # A total may cover this many subtotals, or all.


def find_total_rows(table: Table) -> Mask:
    """Return a mask of the rows that add other rows up."""
    is_named = np.zeros(len(table), bool)
    columns = []
    for column in table.columns:
        has_name = table.cells[column].str.contains(rf"(?i)\b(?:{_WORDS})\b")
        is_named |= has_name.to_numpy(bool) & (2 * has_name.sum() < len(table))
        with suppress(ConfigError):  # A column that is used raises it again.
            values = table.numbers(column, allows_text=True)
            columns += [values] if 2 * np.isnan(values).sum() < len(table) else []
    is_total = np.zeros(len(table), bool)
    if not columns:
        return is_total
    numbers = np.column_stack(columns)
    sums = np.cumsum(np.column_stack([np.ones(len(table)), np.nan_to_num(numbers)]), axis=0)
    own = np.diff(sums, axis=0, prepend=0)
    is_candidate = is_named | (table.cells.iloc[:, 0] == "").to_numpy(bool)
    is_candidate[-1] = True
    is_total[0] = _adds_up(numbers[0], sums[-1:] - own[0], is_named=bool(is_named[0]))
    skipped = own[0] * is_total[0]
    starts = [np.zeros_like(skipped)]  # The sums of the examples above each total.
    for row in np.flatnonzero(is_candidate & ~is_total):
        above = sums[row] - own[row] - skipped
        blocks = above - np.array([starts[0], *starts[-LEVELS_MAX:]])
        if _adds_up(numbers[row], blocks, is_named=bool(is_named[row])):
            is_total[row] = True
            skipped = skipped + own[row]
            starts.append(above)
    return is_total


def is_named_total(table: Table, row: int) -> bool:
    """Return True if a cell of this row is a word such as "Total", and no other in its column."""
    is_word = table.cells.iloc[row].str.fullmatch(f"(?i)({_WORDS}|{_MEANS}):?")
    return any(
        (table.cells[column] == table.cells[column].iloc[row]).sum() == 1
        for column in is_word.index[is_word.to_numpy(bool)]
    )


def _adds_up(cells: Floats, blocks: Floats, *, is_named: bool) -> bool:
    """Each of `blocks` has a number of rows, followed by their sums."""
    counts = blocks[:, :1]
    sums = blocks[:, 1:]
    is_sum = np.isclose(sums, cells, rtol=TOLERANCE, atol=0) & (cells != 0)
    if is_named:
        matches = is_sum.sum(axis=1)
        # A row may happen to be like one or two others.
        needed = np.count_nonzero(~np.isnan(cells)) * np.where(counts[:, 0] > 2, 0.5, 1)
        return bool(((matches > 0) & (matches >= needed)).any())
    is_complete = (is_sum | np.isnan(cells)).all(axis=1) & (is_sum.sum(axis=1) > 1)
    return bool((is_complete & (counts[:, 0] >= UNNAMED_ROWS_MIN)).any())
