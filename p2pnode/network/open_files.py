"""TODO."""

from __future__ import annotations

import resource

from p2pnode.errors import ConfigError
from p2pnode.network.limits import TransportLimits

FILES_BESIDE = 64  # log, database, blobs, trainer, control socket: a daemon has about 30
SOFT_MAX = 65_536  # some libraries make a table with an entry for each possible descriptor


def files_needed(limits: TransportLimits) -> int:
    """Return the most file descriptors open at a time: connections, dials under way, and files
    beside the transport.
    """
    return limits.connections_max + limits.dials_max + FILES_BESIDE


def raise_file_limit(limits: TransportLimits) -> None:
    """Raise the soft limit on open files if it is too low.

    Raises ConfigError when the hard limit is too low.
    """
    need = files_needed(limits)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= need:
        return
    if hard != resource.RLIM_INFINITY and hard < need:
        raise ConfigError(
            f"this process may open only {hard} files, and {limits.connections_max} connections "
            f"need {need}: raise the limit, for example with LimitNOFILE={4 * need} in its "
            f"service or `ulimit -Hn {4 * need}` as root"
        )
    wanted = SOFT_MAX if hard == resource.RLIM_INFINITY else min(hard, SOFT_MAX)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(wanted, need), hard))
