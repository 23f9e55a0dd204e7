"""TODO."""

from __future__ import annotations

import errno

LOOPBACK = ("/ip4/127.", "/ip6/::1/")  # at the beginning of an address: of this machine


LISTEN_EXAMPLE = "for example /ip4/0.0.0.0/tcp/4001"


def explain_bind_error(address: str, error: OSError) -> tuple[str, str]:
    """Return why `address` can't be listened on, and what to do about it."""
    match error.errno:
        case errno.EADDRINUSE:
            advice = (
                "stop the program that has the port (`ss -ltnp` names it), or choose another port "
                "(0: any free one)"
            )
            return f"{address} is in use", advice
        case errno.EACCES:
            return f"{address} needs more rights than we have", "choose a port above 1023"
        case errno.EADDRNOTAVAIL:
            return f"{address} is no address of this machine", f"give {LISTEN_EXAMPLE}"
    return f"{address} can't be listened on ({error.strerror or error})", f"give {LISTEN_EXAMPLE}"
