"""Helpers for this node's own listen addresses."""

import errno

from p2pnode.errors import ConfigError, ErrorCode

LOOPBACK = ("/ip4/127.", "/ip6/::1/")  # Prefixes of loopback multiaddrs.
LISTEN_EXAMPLE = "for example /ip4/0.0.0.0/tcp/4001"


def _explain_bind_error(address: str, error: OSError) -> tuple[str, str]:
    """Return the problem and the remedy for a listen address that could not be bound."""
    match error.errno:
        case errno.EADDRINUSE:
            remedy = (
                "stop the program that uses the port (`ss -ltnp` shows it), or choose another "
                "port (0 picks a free port)"
            )
            return f"{address} is in use", remedy
        case errno.EACCES:
            remedy = "choose a port above 1023, or grant the capability CAP_NET_BIND_SERVICE"
            return f"listening on {address} is not permitted", remedy
        case errno.EADDRNOTAVAIL:
            return f"{address} is not an address of this machine", f"give {LISTEN_EXAMPLE}"
    return f"can't listen on {address} ({error.strerror or error})", f"give {LISTEN_EXAMPLE}"


def bind_error(address: str, error: OSError) -> ConfigError:
    """Return the error to raise for a listen address that could not be bound."""
    problem, remedy = _explain_bind_error(address, error)
    return ConfigError(problem, remedy, code=ErrorCode.CANNOT_LISTEN, subject="listen")
