"""Decide which statistics over local data may be published, and show them to their owner first.

Every record of statistics passes through a `StatisticsDisclosure`. A member with a privacy budget
publishes none, because exact statistics are outside its guarantee. Suppressing small counts is a
rule of thumb from statistical disclosure control, and no guarantee.
"""

import math
import operator
from collections.abc import Callable, Mapping
from typing import Any

from p2pnode.errors import invalid_value
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.records.statistics import (
    ABOUT_BYTES_MAX,
    COUNT_MAX,
    DIMENSIONS_MAX,
    MAGNITUDE_MAX,
    NAME_BYTES_MAX,
    NAMES_MAX,
    STATISTICS_BYTES_MAX,
    NamedSum,
    Statistics,
)

COUNT_MIN = 5  # The usual threshold for a cell of a published table.
SHOWN_NAMES_MAX = 12
SHOWN_VALUES_MAX = 4

# Numbers, nested sequences of numbers, arrays or tensors, by name.
Values = Mapping[str, Any]


class StatisticsDisclosure:
    """Filters the statistics of one member.

    Args:
        is_private: Whether the member has a privacy budget.
        show: Shows a message to the member's owner. Each kind is shown once per label.
        shows_sent: If False, only what is withheld is reported.
    """

    def __init__(
        self, *, is_private: bool, show: Callable[[str], None], shows_sent: bool = True
    ) -> None:
        self._is_private = is_private
        self._show = show
        self._shown: set[tuple[str, str]] = set()
        self._shows_sent = shows_sent

    def filter(
        self,
        label: str,
        values: Values,
        *,
        count: int,
        about: str = "",
        counts: Mapping[str, int] | None = None,
        count_min: int = COUNT_MIN,
    ) -> Statistics | None:
        """Return the statistics that may be published, if any. See `shared_statistics`.

        `label` names them in messages to their owner.

        Raises:
            ConfigError: An argument is invalid, or the statistics are too large.
        """
        _check_text("about", about, ABOUT_BYTES_MAX, may_be_empty=True)
        count = _to_count("count", count)
        count_min = _to_count("count_min", count_min)
        if not isinstance(values, Mapping):
            raise invalid_value(
                "values", f"expected a mapping by name, got {type(values).__name__}"
            )
        if not isinstance(counts, Mapping | None):
            raise invalid_value(
                "counts", f"expected a mapping by name, got {type(counts).__name__}"
            )
        counts = {name: _to_count("counts", number) for name, number in (counts or {}).items()}
        if unknown := [name for name in counts if name not in values]:
            raise invalid_value("counts", f"{unknown[0]!r} is not a name in values")
        arrays = [_to_array(name, value) for name, value in values.items()]
        kept = tuple(array for array in arrays if counts.get(array.name, count) >= count_min)
        statistics = Statistics(count, about, kept)
        _check_size(statistics)

        if self._is_private:
            reason = "your privacy budget does not cover exact statistics"
        elif count < count_min:
            reason = f"statistics over fewer than {count_min} samples reveal too much about each"
        else:
            if self._shows_sent:
                self._show_once(label, "sent", _describe(label, statistics))
            if num_withheld := len(arrays) - len(kept):
                self._show_once(
                    label,
                    "suppressed",
                    f"withholding {num_withheld} of the {len(arrays)} names in '{label}', "
                    f"which have fewer than {count_min} samples each",
                )
            return statistics
        self._show_once(label, "withheld", f"not publishing '{label}': {reason}")
        return None

    def _show_once(self, label: str, kind: str, message: str) -> None:
        if (label, kind) not in self._shown:
            self._shown.add((label, kind))
            self._show(message)


def _check_text(subject: str, text: object, bytes_max: int, *, may_be_empty: bool = False) -> None:
    is_text = isinstance(text, str) and text.isprintable() and len(text.encode()) <= bytes_max
    if not is_text or not (text or may_be_empty):
        raise invalid_value(
            subject, f"expected printable text of at most {bytes_max} bytes, got {text!r:.60}"
        )


def _to_count(subject: str, value: Any) -> int:
    try:
        count = operator.index(value)
    except TypeError:
        count = -1
    if not 0 <= count <= COUNT_MAX:
        raise invalid_value(subject, f"expected a non-negative integer, got {value!r:.60}")
    return count


def _to_array(name: str, value: Any) -> NamedSum:
    import numpy as np  # Only a node that publishes statistics needs it.

    _check_text("values", name, NAME_BYTES_MAX)
    try:
        array = np.asarray(value.tolist() if hasattr(value, "tolist") else value)
    except ValueError:  # Rows of different lengths.
        array = np.asarray(None)
    if array.dtype.kind not in "biuf" or not array.size or array.ndim > DIMENSIONS_MAX:
        raise invalid_value(
            "values",
            f"expected '{name}' to be a number, or a non-empty array of numbers with at most "
            f"{DIMENSIONS_MAX} dimensions",
        )
    array = array.astype(np.float64)
    if not (np.abs(array) <= MAGNITUDE_MAX).all():
        raise invalid_value(
            "values",
            f"'{name}' is NaN, infinite or beyond {MAGNITUDE_MAX:g}",
            "leave out missing values before you sum",
        )
    return NamedSum.of(name, array.shape, array.ravel().tolist())


def _check_size(statistics: Statistics) -> None:
    data = statistics.encode()
    try:
        Statistics.decode(data)
    except RemoteError:
        raise invalid_value(
            "values",
            f"expected at most {NAMES_MAX:,} names and {STATISTICS_BYTES_MAX:,} bytes, got "
            f"{len(statistics.arrays):,} and {len(data):,}",
            "publish fewer values",
            "use float32",
        ) from None


def _describe(label: str, statistics: Statistics) -> str:
    items = [_describe_array(array) for array in statistics.arrays[:SHOWN_NAMES_MAX]]
    if num_others := len(statistics.arrays) - len(items):
        items.append(f"and {num_others:,} more")
    return (
        f"publishing '{label}' to all members, "
        f"with sums, not means, over {statistics.count:,} of your samples: "
        f"{', '.join(items) or 'only that count'}"
    )


def _describe_array(array: NamedSum) -> str:
    if (size := math.prod(array.shape)) > SHOWN_VALUES_MAX:
        return f"{array.name} ({size:,} numbers)"
    values = ", ".join(f"{value:.6g}" for value in array.values)
    return f"{array.name} = {values if size == 1 else f'({values})'}"
