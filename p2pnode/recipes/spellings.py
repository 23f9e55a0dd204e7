"""Decide which spellings are one category, such as "1", "01", "1.00" and "TRUE".

Sites export the same value in different ways. But a site that writes both "250.1" and "250.10" has
two codes, so all spellings of such a column stay apart. "10,000" is never 10.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

# As spreadsheets in the common languages write them.
TRUTH_VALUES = {
    word: digit
    for digit, words in {
        "1": "true wahr vrai verdadero verdadeiro vero waar prawda истина",
        "0": "false falsch faux falso onwaar fałsz ложь",
    }.items()
    for word in words.split()
}
GROUP_DIGITS = 3

_NUMBER = re.compile(r"(-?)0*([0-9]+)(?:[.,]([0-9]+))?")


def meaning(value: str, *, merges_groups: bool = False) -> str:
    """Return the same text for all spellings. With `merges_groups`, "10,000" is 10 after all."""
    text = value.lower()
    if (number := _NUMBER.fullmatch(text)) is None:
        return TRUTH_VALUES.get(text, text)
    sign, whole, fraction = number.groups("")
    if len(fraction) == GROUP_DIGITS and not merges_groups:
        return text
    return f"{sign}{whole}.{fraction.rstrip('0')}".removesuffix(".")


def are_codes(values: Iterable[str]) -> bool:
    """Return True if one site's values have two spellings of a number, besides "1" and "1.0"."""
    spellings = {_as_integer(TRUTH_VALUES.get(value.lower(), value.lower())) for value in values}
    return len(set(map(meaning, spellings))) < len(spellings)


def merge_spellings(counts: Mapping[str, float], *, as_codes: bool) -> dict[str, float]:
    """Add up the counts of each category under its usual spelling, most frequent first."""
    names: dict[str, str] = {}
    merged: dict[str, float] = {}
    for value in sorted(counts, key=lambda value: (-counts[value], value)):
        if as_codes:
            name = names.setdefault(value.lower(), value)
        else:
            name = names.setdefault(meaning(value), _as_integer(value))
        merged[name] = merged.get(name, 0) + counts[value]
    return dict(sorted(merged.items(), key=lambda item: -item[1]))


def index_of(
    values: Iterable[str], names: Sequence[str], *, merges_groups: bool = False
) -> NDArray[np.int64]:
    """Return each value's index in `names`, or -1. Another spelling counts if one name fits it."""
    meanings = [meaning(name, merges_groups=merges_groups) for name in names]
    counts = Counter(meanings)
    by_meaning = {each: index for index, each in enumerate(meanings) if counts[each] == 1}
    by_name = {name.lower(): index for index, name in enumerate(names)}

    def find(value: str) -> int:
        other = by_meaning.get(meaning(value, merges_groups=merges_groups), -1)
        return by_name.get(value.lower(), other)

    cells = list(values)
    indexes = {value: find(value) for value in set(cells)}
    return np.array([indexes[value] for value in cells], dtype=np.int64)


def patterns(names: Sequence[str]) -> list[str]:
    """Return an RE2 pattern for each name, which matches the spellings that `index_of` accepts."""
    counts = Counter(map(meaning, names))
    bodies = (
        _literal(name) if counts[meaning(name)] > 1 else _any_spelling(meaning(name))
        for name in names
    )
    return [rf"(?i)[\s\p{{Z}}]*({body})[\s\p{{Z}}]*" for body in bodies]


def _any_spelling(text: str) -> str:
    number = _NUMBER.fullmatch(text)
    if number is None or len(number[3] or "") == GROUP_DIGITS:
        return _literal(text)
    sign, whole, fraction = number.groups("")
    padded = (fraction.ljust(digits, "0") for digits in range(max(1, len(fraction)), 10))
    fractions = "|".join(each for each in padded if len(each) != GROUP_DIGITS) or fraction
    digits = f"{sign}0*{whole}([.,]({fractions})){'' if fraction else '?'}"
    return "|".join([digits, *(word for word, digit in TRUTH_VALUES.items() if digit == text)])


def _literal(text: str) -> str:
    escaped = "".join(f"\\x{{{ord(character):x}}}" for character in text)
    return escaped.replace(r"\x{20}", r"[\s\p{Z}]+")


def _as_integer(value: str) -> str:
    """Programs write an integer as "1.0" in a column that has missing values."""
    return re.sub(r"^(-?[0-9]+)[.,]0$", r"\1", value)
