"""Upload and download limits, and their effect on timeouts."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnode.config.units import format_size
from p2pnode.errors import ConfigError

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
