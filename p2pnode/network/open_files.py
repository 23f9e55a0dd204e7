"""Make sure that this process may open enough files for its connections.

The soft limit is raised if necessary, and never lowered. If the hard limit is too low, the node
does not start, because it would later have to refuse peers.
"""

import resource

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.limits import TransportLimits

OTHER_FILES = 64  # Log, database, blobs, trainer and control socket. A daemon has about 30.
SOFT_LIMIT_MAX = 65_536  # Some libraries allocate a table entry for every possible descriptor.


def files_needed(limits: TransportLimits) -> int:
    """Return the peak number of file descriptors: connections, dials and all other files."""
    return limits.connections_max + limits.dials_max + OTHER_FILES


def raise_file_limit(limits: TransportLimits) -> None:
    """Raise the soft limit on open files if it is too low.

    Raises:
        ConfigError: The hard limit is too low.
    """
    needed = files_needed(limits)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return
    if hard != resource.RLIM_INFINITY and hard < needed:
        raise ConfigError(
            f"this process may open only {hard} files, and {limits.connections_max} connections "
            f"need {needed}: raise the limit, for example with LimitNOFILE={4 * needed} in its "
            f"service or `ulimit -Hn {4 * needed}` as root",
            code=ErrorCode.TOO_FEW_OPEN_FILES,
        )
    wanted = SOFT_LIMIT_MAX if hard == resource.RLIM_INFINITY else min(hard, SOFT_LIMIT_MAX)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(wanted, needed), hard))
