"""Upload and download limits, and their effect on timeouts."""

from dataclasses import dataclass

from p2pnode.config.units import format_size
from p2pnode.errors import ConfigError, ErrorCode

# Bytes per second. A 256 KiB chunk then takes 27 s, which is half of a peer's timeout.
RATE_MIN = 10_000
SHARES = 8  # Timeouts assume that this many links share a limited rate.


@dataclass(frozen=True, slots=True)
class Rates:
    """Limits in wire bytes per second, each for all links together. 0 means no limit.

    Raises:
        ConfigError: A limit is below `RATE_MIN`.
    """

    upload: int = 0
    download: int = 0

    def __post_init__(self) -> None:
        for name, rate in (("max_upload", self.upload), ("max_download", self.download)):
            if rate and rate < RATE_MIN:
                raise ConfigError(
                    f"invalid {name}: expected at least {format_size(RATE_MIN)} per second, got "
                    f"{format_size(rate)}",
                    code=ErrorCode.INVALID_VALUE,
                    subject=name,
                )


def patience_s(rate: int, size: int) -> float:
    """Return the extra time to allow for `size` bytes at a limit of `rate` (0 for none)."""
    return SHARES * size / max(rate, RATE_MIN) if rate else 0.0
