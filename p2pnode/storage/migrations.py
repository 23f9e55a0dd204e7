"""Convert stored documents from each version to the next.

A step changes plain data in place, and uses none of the classes that describe the current version,
because those go on changing. Steps are never edited or removed: the specimens in
`tests/golden/specimens/` pass through them.

The first version of a document has no marker, and covers versions 1 to 3 of the data directory. Its
step therefore tells those apart by their fields.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgpack

from p2pnode import formats
from p2pnode.formats import Format

Document = dict[str, Any]
# Takes a document, and a list that receives a phrase for each part that can't be carried over.
Step = Callable[[Document, list[str]], None]

_UNKNOWN_KIND = 0
_PLANNED = 2
_CORE_STATE_VERSION = 6
_SCOPE_HASH_BYTES = 32  # Precede the progress in a core's state.
# The number of fields in version 1 of the data directory, which had the shortest records.
_SHORT_PROGRESS_FIELDS = 26
_SHORT_RESULT_FIELDS = 4
_SHORT_SETUP_FIELDS = 6  # Also in version 2.


def _store_kind_and_end(run: Document, lost: list[str]) -> None:
    """Replace four flags with the run's kind and its end."""
    if "end" in run:
        return
    is_finished = run.pop("is_finished")
    is_frozen = run.pop("is_frozen", False)
    is_final = run.pop("is_final")
    was_ended_by_creator = run.pop("is_planned") and not run["plan"]
    # A member without a plan may have evaluated a planned run. Its next start finds that out.
    run["kind"] = _PLANNED if run["plan"] else _UNKNOWN_KIND
    if not is_finished:
        run["end"] = "agreed" if is_frozen else "none"
    elif is_final:
        run["end"] = "final"
    else:
        run["end"] = "forgone" if is_frozen or was_ended_by_creator else "left"


def _extend_core_state(note: Document, lost: list[str]) -> None:
    """Give the core's records their later fields. A signed record can't get any, and is dropped."""
    if not note["memory"]:
        return
    version, *tables = msgpack.unpackb(bytes.fromhex(note["memory"]))
    if version != _CORE_STATE_VERSION:
        return  # The core refuses it.
    merged, scores, statistics, setups, progress = tables
    if any(_count_fields(record) == _SHORT_SETUP_FIELDS for record in setups):
        lost.append("the signed results of the setup check, which the members state again")
        setups = []
    if progress:
        extended = _extend_progress(*msgpack.unpackb(progress[_SCOPE_HASH_BYTES:]), lost=lost)
        progress = progress[:_SCOPE_HASH_BYTES] + msgpack.packb(extended)
    note["memory"] = msgpack.packb([version, merged, scores, statistics, setups, progress]).hex()


def _extend_progress(
    records: list[Any], results: list[Any], witnesses: list[Any], *, lost: list[str]
) -> list[Any]:
    for record in records:
        if len(record) == _SHORT_PROGRESS_FIELDS:
            record[6] = int(record[6])  # `is_finished` has become the reason for the end.
            record += [False, [], 0, False]
    own_plan = records[0][4] if records else 0  # The member's own record comes first.
    for result in results:
        if len(result) == _SHORT_RESULT_FIELDS:
            result.insert(1, max(1, own_plan))
    if any(_count_fields(record) == _SHORT_PROGRESS_FIELDS for record in witnesses):
        lost.append("the signed proofs of the run's end, for members that have missed it")
        witnesses = []
    return [records, results, witnesses]


def _add_refit(note: Document, lost: list[str]) -> None:
    """Give the core's state an empty result of a refit."""
    if not note["memory"]:
        return
    version, *tables = msgpack.unpackb(bytes.fromhex(note["memory"]))
    if version == _CORE_STATE_VERSION:  # Otherwise the core refuses it.
        note["memory"] = msgpack.packb([version + 1, *tables, b""]).hex()


def _count_fields(signed_record: list[Any]) -> int:
    return len(msgpack.unpackb(signed_record[0]))


# By format, and by the version that the step converts.
STEPS: Mapping[tuple[Format, int], Step] = {
    (formats.RUN, 1): _store_kind_and_end,
    (formats.CHECKPOINT_NOTE, 1): _extend_core_state,
    (formats.CHECKPOINT_NOTE, 2): _add_refit,
}


def migrate(document: Document, stored_format: Format, version: int, lost: list[str]) -> None:
    """Convert a document of `version` to the current version, in place."""
    for old_version in range(version, stored_format.version):
        STEPS[stored_format, old_version](document, lost)
