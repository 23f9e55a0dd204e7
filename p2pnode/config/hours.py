"""Parse a daily time range such as "08:00-18:00", or "22:00-06:00" across midnight.

The end of a range is exclusive, and "24:00" is the end of the day. This module reads no clock.
"""

import re
from dataclasses import dataclass

from p2pnode.errors import ConfigError, ErrorCode

_HOURS = re.compile(r"\s*(\d{1,2}):(\d\d)\s*-\s*(\d{1,2}):(\d\d)\s*", re.ASCII)
DAY_MINUTES = 24 * 60


@dataclass(frozen=True, slots=True)
class Hours:
    """A daily time range, in minutes after midnight. It spans midnight if `start > end`."""

    start: int
    end: int

    @classmethod
    def parse(cls, text: str) -> Hours:
        """Parse the `active` setting, or raise `ConfigError`."""
        match = _HOURS.fullmatch(text)
        if match is None or int(match[2]) > 59 or int(match[4]) > 59:
            raise ConfigError(
                f"invalid active value '{text}': expected hours such as 08:00-18:00, or "
                "22:00-06:00 across midnight",
                code=ErrorCode.INVALID_VALUE,
                subject="active",
            )
        start = int(match[1]) * 60 + int(match[2])
        end = int(match[3]) * 60 + int(match[4])
        if start >= DAY_MINUTES or end > DAY_MINUTES or start == end % DAY_MINUTES:
            raise ConfigError(
                f"invalid active value '{text}': expected two different times of day",
                "leave it empty for the whole day",
                code=ErrorCode.INVALID_VALUE,
                subject="active",
            )
        return cls(start, end)

    def include(self, minute: int) -> bool:
        """Return True if `minute`, counted from midnight, is within the hours."""
        return (minute - self.start) % DAY_MINUTES < (self.end - self.start) % DAY_MINUTES

    def __str__(self) -> str:
        return f"{format_clock(self.start)}-{format_clock(self.end)}"


def format_clock(minute: int) -> str:
    """Format minutes after midnight as HH:MM."""
    return f"{minute // 60:02}:{minute % 60:02}"
