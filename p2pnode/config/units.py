"""Sizes as people write them: "200 kB", "1.5MB", "2GiB".

Owns the units: SI (kB = 1,000 bytes) and IEC (KiB = 1,024), always bytes. Never guesses: a small b
could mean bits, eight times less, so it is refused with a sentence.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from fractions import Fraction

from p2pnode.errors import ConfigError

# --- hours ----------------------------------------------------------------------------------------
# Hours of a day as people write them: "08:00-18:00", or "22:00-06:00" over midnight.
#
# Owns that form, and reads no clock. The end isn't part of the hours, and `24:00` is the end of the
# day.


_HOURS = re.compile(r"\s*(\d{1,2}):(\d\d)\s*-\s*(\d{1,2}):(\d\d)\s*", re.ASCII)
DAY_MINUTES = 24 * 60


@dataclass(frozen=True, slots=True)
class Hours:
    """Part of every day, in minutes after midnight.

    It goes over midnight where `start` is after `end`.
    """

    start: int
    end: int

    @classmethod
    def parse(cls, text: str) -> Hours:
        """Return the hours in `text`, the setting `active`. Raises ConfigError."""
        found = _HOURS.fullmatch(text)
        if found is None or int(found[2]) > 59 or int(found[4]) > 59:
            raise ConfigError(
                f"active is '{text}'; write the hours like 08:00-18:00, or 22:00-06:00 over "
                "midnight"
            )
        start = int(found[1]) * 60 + int(found[2])
        end = int(found[3]) * 60 + int(found[4])
        if start >= DAY_MINUTES or end > DAY_MINUTES or start == end % DAY_MINUTES:
            raise ConfigError(
                f"active is '{text}', which is no part of a day; leave it empty for the whole day"
            )
        return cls(start, end)

    def include(self, minute: int) -> bool:
        """Return True if `minute`, counted from midnight, is within the hours."""
        return (minute - self.start) % DAY_MINUTES < (self.end - self.start) % DAY_MINUTES

    def __str__(self) -> str:
        return f"{clock_text(self.start)}-{clock_text(self.end)}"


def clock_text(minute: int) -> str:
    """Return a minute after midnight as a clock shows it."""
    return f"{minute // 60:02}:{minute % 60:02}"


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


RATE_MIN = 10_000  # bytes/s: a chunk of 256 KiB then takes 27 s, half of what peers wait for one
SHARES = 8  # links that share a limited rate, as a frame's deadline assumes


@dataclass(frozen=True, slots=True)
class Rates:
    """Limits in wire bytes a second, each over all links together; 0: no limit.

    Raises ConfigError below `RATE_MIN`.
    """

    upload: int = 0
    download: int = 0

    def __post_init__(self) -> None:
        for name, rate in (("max_upload", self.upload), ("max_download", self.download)):
            if rate and rate < RATE_MIN:
                raise ConfigError(
                    f"{name} is {format_size(rate)} a second, too little for models; give "
                    f"{format_size(RATE_MIN)} or more"
                )


def patience_s(rate: int, size: int) -> float:
    """Return the extra seconds for a frame of `size` bytes when one side is limited to `rate` (0:
    unlimited).
    """
    return SHARES * size / max(rate, RATE_MIN) if rate else 0.0
