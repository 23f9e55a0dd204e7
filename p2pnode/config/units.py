"""Sizes as people write them: "200 kB", "1.5MB", "2GiB".

Owns the units: SI (kB = 1,000 bytes) and IEC (KiB = 1,024), always bytes. Never guesses: a small b
could mean bits, eight times less, so it is refused with a sentence.
"""

from __future__ import annotations

import re
from fractions import Fraction

from p2pnode.errors import ConfigError

_SIZE = re.compile(r"(\d{1,15}(?:\.\d{1,9})?)\s*([kKmMgGtT]?)(i?)(B?)", re.ASCII)
_POWERS = ("", "k", "m", "g", "t")
_UNITS = ("B", "kB", "MB", "GB", "TB")
EXAMPLES = "write it like 200 kB, 1.5 MB or 2 GiB"


def parse_size(text: str, what: str = "size") -> int:
    """Return bytes, at least one. Raises ConfigError, which calls the value `what`."""
    found = _SIZE.fullmatch(text.strip())
    if found is None or (found[3] and not found[2]):
        bits = (
            " (a small b would be bits)"
            if re.fullmatch(r"[\d.]+\s*[kmgt]?i?b(it|ps)?(/s)?", text.strip(), re.I)
            else ""
        )
        raise ConfigError(f"{what} is '{text}', which is no size in bytes{bits}; {EXAMPLES}")
    number, prefix, binary, _ = found.groups()
    size = int(Fraction(number) * (1024 if binary else 1000) ** _POWERS.index(prefix.lower()))
    if size < 1:
        raise ConfigError(f"{what} is '{text}', which is less than a byte; {EXAMPLES}")
    return size


def parse_rate(text: str, what: str = "rate") -> int:
    """Return bytes a second; "/s" may follow the size. Raises ConfigError."""
    return parse_size(text.strip().removesuffix("/s"), what)


def format_size(size: float) -> str:
    """Return about `size` bytes as text, in SI units and three digits: "1.5 MB"."""
    for unit in _UNITS:
        if size < 999.5 or unit == _UNITS[-1]:
            break
        size /= 1000
    return f"{size:.3g} {unit}" if size < 1000 else f"{size:,.0f} {unit}"
