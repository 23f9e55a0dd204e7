"""The phase of `p2pnode train` before training, in which the members agree on a description.

1. The creator reads its table and proposes a *schema*: the label and the columns. The other members
   read their tables with that schema.
2. Every member publishes the `LocalTable.statistics` of all its rows.
3. The creator turns the totals into a `TableDescription`, which fixes the model and its inputs.
4. Every member checks its table against the description.

Schemas, totals and descriptions come from peers, so they are untrusted input.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.metadata.shared_statistics import shared_statistics
from p2pnode.metadata.statistics import SwarmStatistics
from p2pnode.notices import notify, printable
from p2pnode.recipes.description import TableDescription
from p2pnode.recipes.local_table import LocalTable, TableReader, describe

SCHEMA_KEY = "schema"
DESCRIPTION_KEY = "description"
TRAINERS_KEY = "trainers"
STATISTICS_NOTICE = (
    "in the statistics below, 'sums COLUMN' is a column's number of values, sum and sum of "
    "squares; 'count COLUMN = VALUE' is the number of rows with that value"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class AgreedSetup:
    """What the members have agreed on, and this member's data.

    Attributes:
        metadata: The run's metadata, for `join`.
        members: The number of members whose statistics are in the description.
        present: The same, including the members that only evaluate.
        count: Their number of examples.
    """

    data: LocalTable
    description: TableDescription
    metadata: Mapping[str, Any]
    members: int
    present: int
    count: int


def agree(
    reader: TableReader,
    path: Path,
    *,
    continue_finished: bool,
    invitation: str | None,
    directory: Path,
    config: Mapping[str, object],
    publishes: bool,
    should_start: Callable[[SwarmStatistics], bool],
    on_invitation: Callable[[dict[str, Any]], None],
) -> AgreedSetup:
    """Read this member's data, and take part in `p2pnode.shared_statistics`.

    Args:
        reader: Holds the user's choices of columns.
        path: This member's data.
        continue_finished: See `p2pnode.join`.
        invitation: See `p2pnode.join`.
        directory: The node's data directory.
        config: See `p2pnode.join`.
        publishes: False for a member that only evaluates, and so has no statistics.
        should_start: See `p2pnode.shared_statistics`.
        on_invitation: See `p2pnode.shared_statistics`.

    Raises:
        ConfigError: The data is malformed or doesn't fit the swarm, or the node could not start.
    """
    data: LocalTable | None = None
    is_new = False  # True if this member starts the run.

    def read(metadata: Mapping[str, Any] | None) -> LocalTable:
        nonlocal data
        schema = None if metadata is None else _find_schema(metadata)
        if data is None or data.schema() != schema:
            data = reader.read(path, schema)
            for notice in data.notices:
                notify(printable(notice))
        return data

    def propose() -> dict[str, Any]:
        nonlocal is_new
        is_new = True
        return {SCHEMA_KEY: read(None).schema()}

    def own_statistics(metadata: Mapping[str, Any]) -> tuple[Mapping[str, Any], int]:
        local = data if is_new else read(metadata)
        assert local is not None
        if not publishes:
            return {}, 0
        notify(STATISTICS_NOTICE)
        return local.statistics()

    def finalize(pooled: SwarmStatistics) -> dict[str, Any]:
        assert data is not None
        description = describe(data.schema(), pooled.totals, pooled.count)
        trainers = sum(record.count > 0 for record in pooled.members.values())
        return {DESCRIPTION_KEY: description.to_json(), TRAINERS_KEY: trainers}

    statistics = shared_statistics(
        own_statistics,
        continue_finished=continue_finished,
        invitation=invitation,
        data_dir=directory,
        config=config,
        metadata=propose,
        should_start=should_start,
        on_invitation=on_invitation,
        finalize=finalize,
        wait_s=math.inf,
    )
    data = read(statistics.metadata)
    trainers = statistics.metadata.get(TRAINERS_KEY)
    description = TableDescription.parse(statistics.metadata.get(DESCRIPTION_KEY))
    for notice in data.check(description, statistics.totals):
        notify(printable(notice))
    return AgreedSetup(
        data=data,
        description=data.localize(description),
        metadata=statistics.metadata,
        members=trainers if isinstance(trainers, int) else statistics.members,
        present=statistics.members,
        count=statistics.count,
    )


def _find_schema(metadata: Mapping[str, Any]) -> Mapping[str, Any]:
    schema = metadata.get(SCHEMA_KEY)
    if not isinstance(schema, Mapping):
        raise ConfigError(
            "this run was not started by `p2pnode train`",
            "use the command that you were sent",
            code=ErrorCode.METADATA_MISMATCH,
            subject=SCHEMA_KEY,
        )
    return schema
