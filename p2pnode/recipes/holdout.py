"""Choose validation examples by their content, or by their subject if one has several.

A resumed run continues from weights that were trained on an earlier version of the data. An
example's role therefore must not depend on the order or the presence of different examples. That
rules out exact shares, and quotas per class. The exception is a table that grows across one of the
limits on subjects below.
"""

from collections import Counter
from collections.abc import Sequence
from hashlib import sha256

import numpy as np

from p2pnode.recipes.columns import CategoricalColumn, Column, NumericColumn
from p2pnode.recipes.readings import Mask
from p2pnode.recipes.schema import TableSchema, is_subject_name
from p2pnode.recipes.sheets import invalid_table
from p2pnode.recipes.spellings import meaning
from p2pnode.recipes.table import Table

VALIDATION_FRACTION = 0.2
# This many equal examples count as duplicates, and share one role. Further copies are ranked
# separately, or a frequent case could be held out entirely and never be learned.
DUPLICATES_MAX = 5
RANK_BYTES = 6  # A float64 holds these exactly.
# An identifier names subjects if this share of the rows repeats one, and enough can be held out.
REPEATS_MIN = 0.05
SUBJECTS_MIN = 20
SUBJECT_SHARE_MAX = 0.25
CLASS_SUBJECTS_MIN = 10  # A class with fewer could be held out entirely, and is split by rows.


def hold_out(table: Table, schema: TableSchema, notices: list[str], *, seed: int) -> Mask:
    """Return a mask of the validation rows. Raises `ConfigError` if no other row remains."""
    columns = [_canonical_cells(table, column) for column in schema.columns]
    labels = _canonical_cells(table, schema.label)
    if isinstance(schema.label, NumericColumn):
        columns.append(labels)  # Otherwise all measurements at one dose could be held out.
    rows = ["\t".join(cells) for cells in zip(*columns, strict=True)]
    ranks = np.array(_hash_ranks(rows, labels, seed=seed))
    if (name := _find_subject_column(table, schema, rows)) is not None:
        notices.append(f"rows with the same {name!r} are held out together")
        subjects = [meaning(value) for value in table.categories(name)]
        by_subject = np.array([_rank(f"{seed} {subject}") for subject in subjects])
        is_grouped = np.array(subjects) != ""
        if isinstance(schema.label, CategoricalColumn):
            sizes = Counter(label for label, _ in set(zip(labels, subjects, strict=True)))
            is_grouped &= np.array([sizes[label] >= CLASS_SUBJECTS_MIN for label in labels])
        ranks = np.where(is_grouped, by_subject, ranks)
    is_held_out: Mask = ranks < VALIDATION_FRACTION
    if is_held_out.all():
        message = f"{table.name} has too few different rows: all are held out"
        raise invalid_table(table.name, message, "add rows")
    return is_held_out


def _find_subject_column(table: Table, schema: TableSchema, rows: list[str]) -> str | None:
    """Return the identifier that groups the most rows, such as a patient's visits."""
    used = {table.find(column.name) for column in (schema.label, *schema.columns)}
    candidates = {}
    for name in filter(is_subject_name, table.columns):
        pairs = {pair for pair in zip(table.text(name), rows, strict=True) if pair[0]}
        sizes = Counter(subject for subject, _ in pairs)
        has_repeats = len(sizes) < (1 - REPEATS_MIN) * len(pairs)
        is_spread = max(sizes.values(), default=0) <= SUBJECT_SHARE_MAX * len(pairs)
        if name not in used and has_repeats and is_spread and len(sizes) >= SUBJECTS_MIN:
            candidates[name] = len(sizes)
    return min(sorted(candidates), key=candidates.__getitem__, default=None)


def _canonical_cells(table: Table, column: Column) -> list[str]:
    """Return text that doesn't depend on the file's format, or on the column's type in it."""
    if isinstance(column, CategoricalColumn):
        return list(map(meaning, table.categories(column.name)))
    values = column.read(table) + 0.0  # This turns -0 into 0.
    rounded = values if column.dates else values.astype(np.float32)
    return [value.hex() for value in rounded.tolist()]


def _hash_ranks(contents: Sequence[str], classes: Sequence[str], *, seed: int) -> list[float]:
    """Return a uniform number in [0, 1) for each example. Hold out the examples below a bound.

    Args:
        contents: Each example in a canonical form, without its class.
        classes: Copies are counted per class. Otherwise, a class doesn't affect the rank.
        seed: Selects another split.
    """
    copies: Counter[tuple[str, str]] = Counter()
    ranks = []
    for content, label in zip(contents, classes, strict=True):
        copies[content, label] += 1
        repetition = max(0, copies[content, label] - DUPLICATES_MAX)
        ranks.append(_rank(f"{seed} {repetition} {content}"))
    return ranks


def _rank(text: str) -> float:
    return int.from_bytes(sha256(text.encode()).digest()[:RANK_BYTES]) / (1 << 8 * RANK_BYTES)
