"""The address at which the dashboard listens."""

from dataclasses import dataclass
from urllib.parse import urlsplit

from p2pnode.errors import ConfigError, ErrorCode

DEFAULT_HOST = "127.0.0.1"
DEFAULT_PORT = 8642  # Not assigned by IANA.


@dataclass(frozen=True, slots=True)
class DashboardAddress:
    """A host and a port.

    Attributes:
        port: 0 for any free port. None for `DEFAULT_PORT`, or a free port if that is in use.
    """

    host: str = DEFAULT_HOST
    port: int | None = None

    @classmethod
    def parse(cls, text: str) -> DashboardAddress:
        """Parse `HOST:PORT`, `HOST` or `PORT`.

        Raises:
            ConfigError: The text has none of these forms.
        """
        authority = text
        if text.isdecimal():
            authority = f"{DEFAULT_HOST}:{text}"
        elif text.count(":") > 1 and not text.startswith("["):  # A bare IPv6 address.
            authority = f"[{text}]"
        try:
            parts = urlsplit(f"//{authority}")
            host = parts.hostname
            port = parts.port
        except ValueError:
            host = None
        if not host:
            raise ConfigError(
                f"invalid dashboard address '{text}': expected 127.0.0.1:{DEFAULT_PORT}, or "
                f"0.0.0.0:{DEFAULT_PORT} to allow other machines",
                code=ErrorCode.INVALID_VALUE,
                subject="dashboard",
            )
        return cls(host, port)
