"""`swarm_metadata`: read the values that a run was started with, before building a model."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.loop.link.joining import find_invitation, resolve_data_dir
from p2pnode.loop.link.node_process import load_settings
from p2pnode.metadata.source import MetadataSource, source_for
from p2pnode.notices import notify
from p2pnode.protocols.encoding.metadata import Metadata
from p2pnode.storage.directory import NEW_RUN_HINT
from p2pnode.storage.metadata import is_provisional, stored_metadata, validate_metadata
from p2pnode.storage.runs import data_directory_of
from p2pnode.user_code.context import current_task

WAIT_S = 60.0  # Half of the time that a task has to start.


def swarm_metadata(
    swarm: str = "default",
    *,
    default: Mapping[str, object] | None = None,
    run: str | None = None,
    continue_finished: bool = False,
    invitation: str | None = None,
    data_dir: str | Path | None = None,
    config: Mapping[str, object] | None = None,
    wait_s: float = WAIT_S,
) -> dict[str, Any]:
    """Return the metadata of the run that `join` would enter with the same arguments.

    The values come from a member that is in this run, or else from the run that you resume. That
    does not use up an invitation. For a new run, the swarm's creator gets `default` at once, and
    any other member only after `wait_s`. So all members can run the same script.

    In a task function, pass only `default`: the node knows its invitation and data directory.

    Args:
        swarm: Name of the swarm, as in `join`.
        default: The values of a new run: JSON-like values or bytes, by name.
        run: Name of the run, as in `join`.
        continue_finished: As in `join`.
        invitation: An invitation from a member. Defaults to `$P2PNODE_JOIN`.
        data_dir: The node's data directory, as in `join`.
        config: Node settings, as in `join`.
        wait_s: Seconds to wait for a member to start the run.

    Returns:
        The values by name, with lists in place of tuples and arrays. Pass them as `metadata` to
        `join`, to a callback or to `Task`.

    Raises:
        ConfigError: An argument is invalid, the inviting member refused the invitation or did not
            respond, or the swarm lacks a name that `default` has.

    Example:
        ```python
        metadata = p2pnode.swarm_metadata("poems", default={"vocabulary": sorted(set(words))})
        model = LanguageModel(len(metadata["vocabulary"]))
        with p2pnode.join(model, "poems", steps=2000, metadata=metadata) as swarm:
            ...
        ```
    """
    own = validate_metadata(default, "default")
    if not isinstance(swarm, str):
        raise ConfigError(
            f"swarm must be a name (str), got {type(swarm).__name__}",
            "pass your values as default=",
            code=ErrorCode.INVALID_VALUE,
            subject="swarm",
        )
    found = None
    if (task := current_task.get()) is None:
        text, swarm = find_invitation(invitation, swarm)
        settings = load_settings(resolve_data_dir(data_dir, swarm), swarm, text, config or {}, run)
        found = _find(source_for(settings, continue_finished=continue_finished), wait_s)
    elif task.directory is not None:
        found = _find_for_task(task.directory, task.bootstrap, wait_s)
    if found is None:
        return own.to_dict()
    if is_provisional(found):
        raise ConfigError(
            "the swarm's creator is still collecting statistics",
            "call p2pnode.shared_statistics() as it does",
            "try again when it has started to train",
            code=ErrorCode.METADATA_UNAVAILABLE,
            subject="invitation",
        )

    values = found.to_dict()
    if missing := [name for name, _ in own.digests if name not in values]:
        raise ConfigError(
            f"the run has no metadata '{missing[0]}' (it has: {', '.join(values) or 'none'})",
            "use the other members' names",
            NEW_RUN_HINT,
            code=ErrorCode.METADATA_MISMATCH,
            subject=missing[0],
        )
    if replaced := [repr(name) for name, _ in sorted(set(own.digests) - set(found.digests))]:
        notify(f"using the run's {', '.join(replaced)} instead of your default")
    return values


def _find(source: MetadataSource, wait_s: float) -> Metadata | None:
    """Return the run's metadata, or None if this member is going to choose it."""
    found = source.find(wait_s)
    if found is None and not (source.is_member or source.has_answer):
        raise source.unavailable()
    return found


def _find_for_task(directory: Path, bootstrap: tuple[str, ...], wait_s: float) -> Metadata | None:
    """The node has chosen the run in `directory` already, but may not have reached any member."""
    if (stored := stored_metadata(directory)) is not None:
        return stored
    source = MetadataSource(data_directory_of(directory), None, run=None, bootstrap=bootstrap)
    return None if source.is_member else _find(source, wait_s)
