"""The signed result of a refit.

A large kept model is an *attachment*, of which the signed part has only the hash. A node doesn't
save the attachment, because its trainer's checkpoint has that model.
"""

from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Self

import numpy as np

from p2pnode.protocols.api.refit import FittedLayer, RefitReport
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.refit.messages import ID_BYTES, WINDOW_BYTES, ModelId
from p2pnode.protocols.wire.fields import RecordDecoder, malformed, pack
from p2pnode.protocols.wire.identity import SIGNATURE_BYTES, PeerId
from p2pnode.protocols.wire.signatures import bad_signature

RESULT_CONTEXT = b"p2pnode/1 refit\x00"
LENGTH_BYTES = 4


@dataclass(frozen=True, slots=True)
class ResultBody:
    """What a leader signs. `number` and `model` are those of its poll."""

    author: PeerId
    number: int
    model: ModelId
    report: RefitReport
    layer: FittedLayer


_DECODER = RecordDecoder(ResultBody)


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """A valid result. `data` is its signature, followed by its body."""

    body: ResultBody
    id: bytes
    data: bytes = field(repr=False)
    attachment: bytes = field(default=b"", repr=False)

    @classmethod
    def sign(cls, body: ResultBody, context: ModeContext) -> Self:
        """Return this member's own result."""
        packed = pack(body)
        signature = context.identity.sign(RESULT_CONTEXT + context.scope, packed)
        return cls(body=body, id=sha256(packed).digest()[:ID_BYTES], data=signature + packed)

    @classmethod
    def verify(cls, data: bytes, context: ModeContext) -> Self:
        """Return the result in `data`, or raise `RemoteError`."""
        signature = data[:SIGNATURE_BYTES]
        packed = data[SIGNATURE_BYTES:]
        body = _DECODER.unpack(packed, context.limits)
        _check_finite(body.layer.values)
        scope = RESULT_CONTEXT + context.scope
        if not context.identity.verify(body.author, scope, packed, signature):
            raise bad_signature("result of a refit with a wrong signature")
        return cls(body=body, id=sha256(packed).digest()[:ID_BYTES], data=data)

    @classmethod
    def read_head(cls, payload: bytes, context: ModeContext) -> Self | None:
        """Return the result without its attachment, if the first windows have all of that."""
        end = LENGTH_BYTES + int.from_bytes(payload[:LENGTH_BYTES])
        return cls.verify(payload[LENGTH_BYTES:end], context) if end <= len(payload) else None

    @classmethod
    def receive(cls, payload: bytes, context: ModeContext) -> Self:
        """Return the result of which `payload` has all windows, or raise `RemoteError`."""
        if (result := cls.read_head(payload, context)) is None:
            raise malformed("result of a refit that is too short")
        layer = result.body.layer
        attachment = payload[LENGTH_BYTES + len(result.data) :]
        if (attachment or layer.is_attached) and not layer.names(attachment):
            raise malformed("result of a refit with a wrong attachment")
        _check_finite(attachment)
        return replace(result, attachment=attachment)

    def window(self, offset: int) -> bytes:
        """Return a part of what a peer fetches: the length of `data`, `data` and the attachment."""
        head = len(self.data).to_bytes(LENGTH_BYTES) + self.data
        part = head[offset : offset + WINDOW_BYTES]
        start = max(0, offset - len(head))
        return part + self.attachment[start : start + WINDOW_BYTES - len(part)]

    @property
    def has_layer(self) -> bool:
        """False if the trained layer stays."""
        return bool(self.body.layer.weight)

    @property
    def lacks_attachment(self) -> bool:
        """True after a restart, until the trainer or a peer has supplied it."""
        return self.body.layer.is_attached and not self.attachment

    @property
    def rank(self) -> tuple[bool, int, bytes]:
        """The higher of two results for one model counts."""
        return self.has_layer, self.body.number, self.id


def _check_finite(values: bytes) -> None:
    if len(values) % 4 or not np.isfinite(np.frombuffer(values, "<f4")).all():
        raise malformed("result of a refit that is not finite")
