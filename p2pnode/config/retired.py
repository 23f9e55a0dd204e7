"""The settings and scenario keys that were once valid, each with its upgrade step.

Nothing is ever removed from these tables, because users keep their files.
"""

from collections.abc import Mapping

from p2pnode.errors import ConfigError, ErrorCode

_KEEP_SCALARS = 'remove it, and set mode = "scalars" if you have set no mode'

RETIRED_SETTINGS: Mapping[str, str] = {
    "sparse.on_plateau": "rename it to on_plateau, and move it above the first [table]",
    "sparse.refit": "rename it to refit, and move it above the first [table]",
    "scalars.batch_entries": _KEEP_SCALARS,
    "scalars.batch_wait_s": _KEEP_SCALARS,
    "checkpoint_every_steps": "remove it, or replace it with checkpoint_every_s, in seconds",
    "samples_min": "remove it; it only moved the threshold of a warning",
}
RETIRED_SCENARIO_KEYS: Mapping[str, str] = {
    "fidelity": "remove it; every simulation now runs the real protocols"
}


def check_not_retired(name: str, retired: Mapping[str, str], source: str) -> None:
    """Raise `ConfigError` with the upgrade step if `name`, which is set in `source`, is retired."""
    if name in retired:
        raise ConfigError(
            f"{source}: '{name}' is from an older p2pnode",
            retired[name],
            code=ErrorCode.OLDER_VERSION,
            subject=name,
        )
