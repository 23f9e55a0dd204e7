"""Recognize the variables by which Kubernetes and Docker describe other containers.

Their names begin with the name of a service, so a service called `p2pnode-creator` produces
variables that look like settings. Values are checked too, so that a mistake such as
`P2PNODE_PORT=4001` remains an error.
"""

import re
from collections.abc import Mapping

_PROTOCOL = "(TCP|UDP|SCTP)"
# Names that no user would choose for a setting.
_UNAMBIGUOUS = re.compile(
    rf".+_(SERVICE_(HOST|PORT(_.+)?)|PORT_\d+_{_PROTOCOL}(_(ADDR|PROTO|PORT))?(_(START|END))?)"
)
_PORT_URL = re.compile(rf"(?i:{_PROTOCOL})://.+:\d+")


def is_service_link(variable: str, environ: Mapping[str, str]) -> bool:
    """Return True if Kubernetes or `docker run --link` has set `variable`."""
    if _UNAMBIGUOUS.fullmatch(variable):
        return True
    if variable.endswith("_PORT") and _PORT_URL.fullmatch(environ[variable]):
        return True
    # Docker sets ALIAS_NAME, and ALIAS_ENV_X for each variable X of the linked container.
    suffixes = re.finditer("(?=_NAME$|_ENV_)", variable)
    return any(_is_docker_alias(variable[: suffix.start()], environ) for suffix in suffixes)


def _is_docker_alias(prefix: str, environ: Mapping[str, str]) -> bool:
    """A link's name has the form /container/alias."""
    name = environ.get(f"{prefix}_NAME", "")
    alias = name.rpartition("/")[2]
    return name.startswith("/") and alias.upper().replace("-", "_") == prefix
