"""How a file writes numbers and dates, and the options that state it."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Self

from p2pnode.errors import ConfigError, ErrorCode


class DecimalMark(StrEnum):
    """The other mark may stand between the thousands."""

    POINT = "point"
    COMMA = "comma"


class DateOrder(StrEnum):
    """How to read a date such as 01/02/03."""

    DAY_FIRST = "day-first"
    MONTH_FIRST = "month-first"
    YEAR_FIRST = "year-first"


Convention = DecimalMark | DateOrder
OPTIONS: dict[type[Convention], str] = {DecimalMark: "--decimal", DateOrder: "--date-order"}
_SYMBOLS = {".": DecimalMark.POINT, ",": DecimalMark.COMMA}


@dataclass(frozen=True, slots=True, kw_only=True)
class Notation:
    """What is known about a file. Unknown parts are None.

    Attributes:
        delimiter: That of a CSV file, or empty for other tables.
    """

    decimal: DecimalMark | None = None
    dates: DateOrder | None = None
    delimiter: str = ""

    @classmethod
    def of(cls, *, decimal: str | None, date_order: str | None, delimiter: str = "") -> Self:
        """Return the notation for these values of the options. Raises `ConfigError`."""
        mark = _choose(DecimalMark, _SYMBOLS.get(decimal or "", decimal))
        return cls(decimal=mark, dates=_choose(DateOrder, date_order), delimiter=delimiter)

    def to_json(self) -> dict[str, Any]:
        """Return the arguments of `of`."""
        return {"decimal": self.decimal, "date_order": self.dates, "delimiter": self.delimiter}

    def get(self, kind: type[Convention]) -> Convention | None:
        """Return the decimal mark or the order of dates."""
        return self.decimal if kind is DecimalMark else self.dates


def _choose[Kind: (DecimalMark, DateOrder)](kind: type[Kind], value: str | None) -> Kind | None:
    try:
        return None if value is None else kind(value)
    except ValueError:
        raise ConfigError(
            f"invalid {OPTIONS[kind]} value: expected {' or '.join(kind)}, got {value!r}",
            code=ErrorCode.INVALID_VALUE,
            subject=OPTIONS[kind],
        ) from None
