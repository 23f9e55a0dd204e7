"""`shared_statistics`: add up the members' statistics before a model exists, and freeze them.

While the creator collects, it serves provisional metadata in place of the header of its initial
weights. It then stops its node. The totals become part of the metadata that it
passes to `join`, from which every guest reads them, early or late. So they never change.
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import Tensor

from p2pnode.config.config import Config
from p2pnode.config.invitation import is_invitation
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.calls import (
    CreateInvitation,
    ReadProgress,
    ReadStatistics,
    ShareStatistics,
    StartNode,
)
from p2pnode.ipc.statistics import COUNT_MIN, StatisticsDisclosure, Values
from p2pnode.loop.link.joining import (
    find_invitation,
    is_own_invitation,
    resolve_data_dir,
    show_invitation,
)
from p2pnode.loop.link.node_process import NodeProcess, load_settings
from p2pnode.metadata.reading import WAIT_S
from p2pnode.metadata.source import RETRY_DELAY_S, MetadataSource, source_for
from p2pnode.metadata.statistics import SwarmStatistics, add_up, to_tensors
from p2pnode.notices import notify
from p2pnode.protocols.encoding.metadata import Metadata
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.records.statistics import COUNT_MAX, MAGNITUDE_MAX, NamedSum, Statistics
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.quoting import quote
from p2pnode.status.reach import invitation_document
from p2pnode.storage.metadata import STATISTICS_KEY, header_with, is_provisional, validate_metadata

POLL_INTERVAL_S = 0.2
LINK_S_MAX = 30.0  # A guest without a link to the creator then asks for the metadata again.

ComputeValues = Callable[
    [dict[str, Any]], tuple[Values, int] | tuple[Values, int, Mapping[str, int]]
]


@dataclass(frozen=True, slots=True, kw_only=True)
class SharedStatistics:
    """The result of `shared_statistics`. It is identical on all members.

    Attributes:
        metadata: The swarm's metadata, which includes the totals. Pass it to `join` unchanged.
        totals: For each name, the float64 sum over the members that had this name.
        count: The sum of the members' counts.
        members: The number of members that had arrived, including the creator.
    """

    metadata: dict[str, Any]
    totals: dict[str, Tensor]
    count: int
    members: int


def shared_statistics(
    values: Values | ComputeValues,
    *,
    count: int | None = None,
    counts: Mapping[str, int] | None = None,
    count_min: int = COUNT_MIN,
    swarm: str = "default",
    run: str | None = None,
    continue_finished: bool = False,
    invitation: str | None = None,
    data_dir: str | Path | None = None,
    config: Mapping[str, object] | None = None,
    metadata: Mapping[str, object] | Callable[[], Mapping[str, object]] | None = None,
    members: int | None = None,
    should_start: Callable[[SwarmStatistics], bool] | None = None,
    on_invitation: Callable[[dict[str, Any]], object] | None = None,
    finalize: Callable[[SwarmStatistics], Mapping[str, object]] | None = None,
    wait_s: float = WAIT_S,
) -> SharedStatistics:
    """Sum statistics across members before training, for example to standardize features.

    Call this before `join`, with the same `swarm`, `invitation`, `data_dir` and `config`. The
    swarm's creator prints an invitation, waits for the members, and freezes the totals. An invited
    member publishes its statistics, and waits until the creator has called `join`. A member that
    joins later or restarts publishes nothing, and receives the same totals.

    The values may take 96 KiB, and are shown on stderr before they are sent. Nothing is sent for
    fewer than `count_min` samples, or with a privacy budget, but the member still counts toward
    `members`. If you train with Opacus, set `private` in `config`: this function cannot detect a
    privacy budget otherwise. In a distributed job, call it on rank 0 only.

    Args:
        values: This member's statistics, by name. Or a function that receives the creator's
            `metadata`, and returns `(values, count)` or `(values, count, counts)`.
        count: The number of samples that were summed, unless `values` is a function.
        counts: Sample counts for the values that cover only part of the data, such as one class.
        count_min: Values that cover fewer samples are withheld, along with their names.
        swarm: Name of the swarm, as in `join`.
        run: Name of the run, as in `join`. Each run has its own statistics.
        continue_finished: As in `join`.
        invitation: An invitation from a member. Defaults to `$P2PNODE_JOIN`.
        data_dir: The node's data directory, as in `join`.
        config: Node settings, as in `join`.
        metadata: Values that members need to compute their statistics, such as column names. Or a
            function that returns them, which is called only for a new run. This and the next four
            arguments are used only by the creator.
        members: Freeze the totals once this many members have arrived, including the creator.
        should_start: Receives the statistics so far, five times per second. Return True to freeze
            them.
        on_invitation: Replaces the message on stderr. It receives a dict with the keys
            "invitation", "expires", "uses" and "warning".
        finalize: Receives the final statistics, and returns additional metadata.
        wait_s: Seconds for which an invited member tries to make first contact with the creator.

    Returns:
        The totals, and the metadata to pass to `join`.

    Raises:
        ConfigError: An argument is invalid, the node could not start, the creator did not respond,
            or the swarm was created without shared statistics.

    Example:
        ```python
        sums = {"sum": inputs.sum(0), "squares": inputs.square().sum(0)}
        shared = p2pnode.shared_statistics(sums, count=len(inputs), swarm="clinics", members=4)
        mean = shared.totals["sum"] / shared.count
        with p2pnode.join(model, "clinics", steps=2000, metadata=shared.metadata) as swarm:
            ...
        ```
    """
    text, swarm = find_invitation(invitation, swarm)
    directory = resolve_data_dir(data_dir, swarm)
    if text is not None and is_own_invitation(text, directory):
        text = None
    settings = _load_settings(directory, swarm, text, config or {}, run)
    source = source_for(settings, continue_finished=continue_finished)
    disclosure = StatisticsDisclosure(is_private=settings.private is not None, show=notify)

    def own_statistics(provisional: Metadata) -> Statistics:
        shown = provisional.to_dict()
        del shown[STATISTICS_KEY]
        own: Any = values(shown) if callable(values) else (values, count, counts)
        own_counts = own[2] if own[2:] else None
        statistics = disclosure.filter(
            "statistics", own[0], count=own[1], counts=own_counts, count_min=count_min
        )
        return statistics or Statistics(0)

    if not source.is_creator:
        return _parse(_take_part(settings, source, own_statistics, wait_s))
    if (fixed := source.find(wait_s)) is not None:
        return _parse(fixed)

    _check_members(members, should_start)
    own_metadata = validate_metadata(metadata() if callable(metadata) else metadata).to_dict()
    provisional = validate_metadata(own_metadata | {STATISTICS_KEY: None})
    statistics = own_statistics(provisional)
    with _node_without_model(settings, header_with(provisional)) as node:
        node.call(ShareStatistics(statistics))
        if members != 1:
            (on_invitation or _show_invitation)(invitation_document(node.call(CreateInvitation())))
        collected = _collect(node, members, should_start)
        further = validate_metadata(finalize(collected) if finalize else None, "finalize")
        fixed = validate_metadata(
            own_metadata | further.to_dict() | {STATISTICS_KEY: _to_metadata(collected)}
        )
    return _parse(fixed)


def _load_settings(
    directory: Path,
    swarm: str,
    invitation: str | None,
    config: Mapping[str, object],
    run: str | None,
) -> Config:
    """Return the settings with which `join` is going to start its node."""
    settings = load_settings(directory, swarm, invitation, config, run)
    if settings.join and not is_invitation(invitation or ""):
        raise ConfigError(
            "shared statistics need a swarm with a creator",
            "leave out the setting join, and pass an invitation instead",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="join",
        )
    return settings


@contextmanager
def _node_without_model(settings: Config, header: bytes = b"") -> Iterator[NodeProcess]:
    """Run the member that `join` starts later, with the same identity, port and keys."""
    node = NodeProcess(settings)
    node.start(StartNode(config=settings, has_model=False, header=header))
    try:
        yield node
    finally:
        node.stop()


# The creator


def _check_members(members: object, should_start: object) -> None:
    is_valid = should_start is not None if members is None else type(members) is int and members > 0
    if not is_valid:
        raise ConfigError(
            "the creator of a swarm must pass members, the number of members to wait for including "
            f"itself, or should_start; got members={members!r}",
            code=ErrorCode.INVALID_VALUE,
            subject="members",
        )


def _show_invitation(answer: dict[str, Any]) -> None:
    notify("waiting for the statistics of the other members, who join with this invitation:")
    show_invitation(answer)


def _collect(
    node: NodeProcess, members: int | None, should_start: Callable[[SwarmStatistics], bool] | None
) -> SwarmStatistics:
    document = None
    reported: set[str] = set()
    while True:
        if (latest := node.call(ReadStatistics())) != document:
            document = latest
            statistics = add_up(document)
            arrivals = {
                f"the statistics of {quote(name)} have arrived ({record.count:,} samples)"
                for name, record in statistics.members.items()
                if not record.is_local
            }
            arrivals |= {
                f"leaving out {quote(name)}: {why}" for name, why in statistics.skipped.items()
            }
            for message in sorted(arrivals - reported):
                notify(message)
            reported = arrivals
        if (should_start and should_start(statistics)) or len(statistics.members) >= (
            members or math.inf
        ):
            return statistics
        time.sleep(POLL_INTERVAL_S)


def _to_metadata(statistics: SwarmStatistics) -> dict[str, object]:
    """Encode each total like a record of its own, so that guests validate it in the same way."""
    totals = []
    for name, total in sorted(statistics.totals.items()):
        values = total.clamp(-MAGNITUDE_MAX, MAGNITUDE_MAX).flatten().tolist()
        totals.append(Statistics(0, "", (NamedSum.of(name, total.shape, values),)).encode())
    return {
        "members": len(statistics.members),
        "count": min(statistics.count, COUNT_MAX),
        "totals": totals,
    }


# A guest


def _take_part(
    settings: Config,
    source: MetadataSource,
    own_statistics: Callable[[Metadata], Statistics],
    wait_s: float,
) -> Metadata:
    """Return the run's final metadata. While it is provisional, offer statistics to the creator."""
    offered: dict[Metadata, Statistics] = {}  # A creator may restart with other metadata.
    while True:
        found = source.find(math.inf if offered else wait_s, is_quiet=bool(offered))
        if found is None:
            if not source.has_answer:  # Otherwise the creator is still in an earlier run.
                raise source.unavailable()
        elif not is_provisional(found):
            return found
        else:
            if found not in offered:
                offered = {found: own_statistics(found)}
                notify("waiting until the creator has the statistics of all members")
            with _node_without_model(settings) as node:
                node.call(ShareStatistics(offered[found]))
                _wait_while_linked(node, source.sender)
        time.sleep(RETRY_DELAY_S)


def _wait_while_linked(node: NodeProcess, creator: str) -> None:
    """The creator's record shows that there was a link, even if it was too brief for a poll."""
    deadline = time.monotonic() + LINK_S_MAX
    while time.monotonic() < deadline:
        if any(peer_text(record.peer) == creator for record in node.call(ReadStatistics()).records):
            break
        time.sleep(POLL_INTERVAL_S)
    while creator in node.call(ReadProgress()).online:
        time.sleep(POLL_INTERVAL_S)


def _parse(metadata: Metadata) -> SharedStatistics:
    """Read the totals in a creator's untrusted metadata."""
    values = metadata.to_dict()
    match values.get(STATISTICS_KEY):
        case {"members": int(members), "count": int(count), "totals": list(encoded)} if (
            members > 0 and 0 <= count <= COUNT_MAX and all(type(item) is bytes for item in encoded)
        ):
            try:
                parts = [to_tensors(Statistics.decode(item)) for item in encoded]
            except RemoteError as error:
                problem = f"are invalid ({error.reason})"
            else:
                totals = {name: total for part in parts for name, total in part.items()}
                return SharedStatistics(
                    metadata=values, totals=totals, count=count, members=members
                )
        case None:
            problem = "are missing"
        case _:
            problem = "are invalid"
    raise ConfigError(
        f"the run's shared statistics {problem}",
        "have the creator start a new run, with the metadata from shared_statistics() in join()",
        code=ErrorCode.METADATA_MISMATCH,
        subject=STATISTICS_KEY,
    )
