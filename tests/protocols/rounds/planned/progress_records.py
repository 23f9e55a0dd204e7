"""Signed progress records of a planned run."""

from dataclasses import replace
from typing import Any

from p2pnode.protocols.rounds.planned.mean import pack_values
from p2pnode.protocols.rounds.planned.progress import Call, ProgressRecord
from p2pnode.protocols.wire.messages import RecordKind, Records
from p2pnode.protocols.wire.signatures import sign_record
from tests.support.core import SCOPE, identity

PLAN = 1000
CALL = Call(bytes(8), bytes(8), span=1, weight=pack_values([1.0]), values=b"")


def message(author: int, **fields: Any) -> Records:
    record = replace(ProgressRecord(identity(author).peer, number=1), **fields)
    signed = sign_record(identity(author), RecordKind.PROGRESS, SCOPE, record)
    return Records(RecordKind.PROGRESS, (signed,), b"")
