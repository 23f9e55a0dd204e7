"""Parse and format sizes such as "200 kB", "1.5MB" and "2GiB", and format durations.

Units are SI (kB = 1,000 bytes) or IEC (KiB = 1,024 bytes). A lowercase b is rejected, because it
could mean bits.
"""

import re
from fractions import Fraction

from p2pnode.errors import ConfigError, ErrorCode

_SIZE = re.compile(r"(\d{1,15}(?:\.\d{1,9})?)\s*([kKmMgGtT]?)(i?)(B?)", re.ASCII)
_BITS = re.compile(r"[\d.]+\s*[kmgt]?i?b(it|ps)?(/s)?", re.IGNORECASE)
_POWERS = ("", "k", "m", "g", "t")
_UNITS = ("B", "kB", "MB", "GB", "TB")
EXAMPLES = "expected a size such as 200 kB, 1.5 MB or 2 GiB"


def parse_size(text: str, setting: str = "size") -> int:
    """Return the number of bytes in `text`.

    Raises:
        ConfigError: `text` is not a size of at least one byte. The subject is `setting`.
    """
    match = _SIZE.fullmatch(text.strip())
    if match is None or (match[3] and not match[2]):
        hint = " (a lowercase b means bits)" if _BITS.fullmatch(text.strip()) else ""
        raise ConfigError(
            f"{setting} is '{text}', which is not a size in bytes{hint}; {EXAMPLES}",
            code=ErrorCode.INVALID_VALUE,
            subject=setting,
        )
    number, prefix, binary, _ = match.groups()
    base = 1024 if binary else 1000
    size = int(Fraction(number) * base ** _POWERS.index(prefix.lower()))
    if size < 1:
        raise ConfigError(
            f"{setting} is '{text}', which is less than a byte; {EXAMPLES}",
            code=ErrorCode.INVALID_VALUE,
            subject=setting,
        )
    return size


def parse_rate(text: str, setting: str = "rate") -> int:
    """Like `parse_size`, for bytes per second. The size may be followed by "/s"."""
    return parse_size(text.strip().removesuffix("/s"), setting)


def format_size(size: float) -> str:
    """Format a number of bytes with an SI unit and three significant digits: "1.5 MB"."""
    for unit in _UNITS:
        if size < 999.5 or unit == _UNITS[-1]:
            break
        size /= 1000
    return f"{size:.3g} {unit}" if size < 1000 else f"{size:,.0f} {unit}"


def format_duration(seconds: float) -> str:
    """Format seconds in the two largest units: 3725 is "1 h 2 min"."""
    minutes, remainder = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    parts = [(days, "d"), (hours, "h"), (minutes, "min"), (remainder, "s")]
    shown = [f"{amount} {unit}" for amount, unit in parts if amount][:2]
    return " ".join(shown) or "0 s"
