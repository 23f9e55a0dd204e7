"""Find the rows of totals and subtotals that a spreadsheet has among its examples.

A name such as "Total" may be a company's, and a small number may equal a sum by chance. So a total
has a sum of several values, and either such a name, or sums in all of its cells.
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
ADDENDS_MIN = 3.0  # Of equal size, or as many in effect.
TOLERANCE = 1e-3  # The cells may be rounded.
NAMED_TOLERANCE = 1e-2
LEVELS_MAX = 1000  # A total may cover this many subtotals, or all.
LAST_ROWS = 5  # A summary may have several, and a footer.


def find_total_rows(table: Table) -> Mask:
    """Return a mask of the rows that add up the rows above or below them."""
    is_named = np.zeros(len(table), bool)
    columns = []
    for column in table.columns:
        has_name = table.cells[column].str.contains(rf"(?i)\b(?:{_WORDS})\b")
        is_named |= has_name.to_numpy(bool) & (2 * has_name.sum() < len(table))
        with suppress(ConfigError):  # A column that is used raises it again.
            values = table.numbers(column, allows_text=True)
            columns += [values] if 2 * np.isnan(values).sum() < len(table) else []
    if not columns:
        return np.zeros(len(table), bool)
    numbers = np.column_stack(columns)
    is_candidate = is_named | (table.cells.iloc[:, 0] == "").to_numpy(bool)
    is_candidate[np.abs(np.nan_to_num(numbers)).argmax(axis=0)] = True
    below = _find_sums(numbers, is_candidate, is_named)
    above = _find_sums(numbers[::-1], is_candidate[::-1], is_named[::-1])[::-1]
    is_total = below if below.sum() >= above.sum() else above
    return is_total | _find_listed_subtotals(numbers, is_named, is_total)


def find_summaries(table: Table) -> Mask:
    """Return the last rows that have a cell such as "Average", unlike all others in its column."""
    is_summary = np.zeros(len(table), bool)
    for _, cells in table.cells.items():
        last = cells.tail(LAST_ROWS)
        for word in last[last.str.fullmatch(f"(?i)({_WORDS}|{_MEANS}):?")]:
            is_word = (cells == word).to_numpy(bool)
            is_summary |= is_word & (is_word.sum() == 1)
    return is_summary


def _find_sums(numbers: Floats, is_candidate: Mask, is_named: Mask) -> Mask:
    """Return the candidates that add up the examples above, from the start or from a total."""
    values = np.nan_to_num(numbers)
    moments = np.stack([values, values**2], axis=1)
    is_total = np.zeros(len(numbers), bool)
    above = np.zeros_like(moments[0])
    starts = [above]
    counted = 0
    for row in np.flatnonzero(is_candidate):
        above = above + moments[counted:row].sum(axis=0)
        blocks = above - np.array([starts[0], *starts[-LEVELS_MAX:]])
        is_total[row] = _adds_up(numbers[row], blocks, is_named=bool(is_named[row]))
        counted = int(row + is_total[row])
        starts += [above] if is_total[row] else []
    return is_total


def _find_listed_subtotals(numbers: Floats, is_named: Mask, is_total: Mask) -> Mask:
    """Return the last named rows if they add up all others together, with or without a total."""
    is_last = np.logical_and.accumulate((is_named | np.isnan(numbers).all(axis=1))[::-1])[::-1]
    is_listed = is_last & is_named & ~is_total
    examples = np.nan_to_num(numbers[~(is_last | is_total)])
    blocks = np.stack([examples.sum(axis=0), (examples**2).sum(axis=0)])[None]
    listed = np.nansum(numbers[is_listed], axis=0)
    is_sum = any(_adds_up(listed / times, blocks, is_named=True) for times in (1, 2))
    # Two groups of examples, such as "Partial knee" and "Total knee", may have equal sums too.
    return is_listed & (is_sum and ADDENDS_MIN * is_listed.sum() <= len(examples))


def _adds_up(cells: Floats, blocks: Floats, *, is_named: bool) -> bool:
    """Each of `blocks` has the sums of some rows, and the sums of their squares."""
    sums, squares = blocks[:, 0], blocks[:, 1]
    is_sum = np.isclose(sums, cells, rtol=NAMED_TOLERANCE if is_named else TOLERANCE, atol=0)
    has_several = (is_sum & (sums**2 > ADDENDS_MIN * squares)).any(axis=1)
    is_complete = (is_sum | np.isnan(cells)).all(axis=1)
    if not is_named:
        return bool((has_several & is_complete).any())
    is_small_group = is_complete & (
        (is_sum & (sums**2 > (1 + TOLERANCE) * squares)).sum(axis=1) > 1
    )
    return bool((has_several | is_small_group).any())
