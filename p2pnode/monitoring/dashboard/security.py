"""Decide which requests may read the dashboard or act through it.

On loopback, any local user may read; on other addresses, reading needs the token. Actions (pause,
resume, invite) always need it. The token is in the URL's fragment, which browsers send to no
server, so another site cannot learn it.

A malicious site can make a browser send requests here, either from its own origin (CSRF) or under
a host name that it points at this machine (DNS rebinding). Requests for data must therefore come
from the dashboard's own origin and name this machine.
"""

import hmac
from collections.abc import Mapping
from urllib.parse import urlsplit

from p2pnode.config.multiaddr import is_loopback
from p2pnode.monitoring.web import names_this_machine

# Sent with every response.
HEADERS: Mapping[str, str] = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src "
        "'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Frame-Options": "DENY",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
    "Server": "p2pnode",
}


def check_request(path: str, headers: Mapping[str, str], host: str, token: str) -> str | None:
    """Return the reason to refuse a request to the server at `host`, or None to accept it."""
    host_header = headers.get("Host", "")
    if not names_this_machine(host_header, host):
        return "unknown host name; open the dashboard by this machine's address"
    if path not in ("/stream", "/do"):  # Static files contain no data.
        return None
    origin = headers.get("Origin")
    is_cross_origin = origin is not None and urlsplit(origin).netloc != host_header
    is_cross_site = headers.get("Sec-Fetch-Site", "same-origin") not in ("same-origin", "none")
    if is_cross_origin or is_cross_site:
        return "cross-origin requests are not allowed"
    if path == "/do" or not is_loopback(host):
        given = headers.get("Authorization", "").removeprefix("Bearer ")
        if not hmac.compare_digest(given.encode(), token.encode()):
            return "open the full address that the terminal printed, including the part after #"
    return None
