"""A message's declaration determines its encoding, its checks and its malformed test frames."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated

import pytest
from hypothesis import given

from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.wire.codec import decode, encode
from p2pnode.protocols.wire.fields import Cap, RecordDecoder
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import MESSAGES, Contact, ForwardJoin, Message, Ping, message
from tests import corpus
from tests.support.messages import values


@pytest.fixture
def own_messages() -> Iterator[None]:
    """Unregister the messages that a test declares."""
    before = dict(MESSAGES)
    yield
    MESSAGES.clear()
    MESSAGES.update(before)


@pytest.mark.usefixtures("own_messages")
def test_a_new_message_is_one_declaration() -> None:
    @message(200)
    class Vote(Message):
        round: Annotated[int, Cap(16)]
        voters: Annotated[tuple[PeerId, ...], Cap(32)]
        chosen: Contact

    @given(values(Vote))
    def round_trip(vote: Vote) -> None:
        assert decode(encode(vote), LAPTOP) == vote

    round_trip()
    malformed = dict(corpus.strange_fields(Vote, *corpus.fields_of(Vote)))
    assert len(malformed) > 80
    for data in malformed.values():
        with pytest.raises(RemoteError, match="Vote"):
            decode(data, LAPTOP)


@pytest.mark.usefixtures("own_messages")
def test_message_type_numbers_are_unique() -> None:
    for taken in (Ping.TYPE, 0, 256):
        with pytest.raises(TypeError, match="22 is free"):

            @message(taken)
            class Second(Message):
                token: int


@pytest.mark.parametrize(
    "hint", [bytes, str, tuple[int, ...], float, Annotated[float, Cap(1)], dict[str, int]]
)
def test_a_field_without_a_cap_is_refused_when_declared(hint: object) -> None:
    @dataclass(frozen=True, slots=True)
    class Loose:
        data: int

    Loose.__annotations__["data"] = hint
    with pytest.raises(TypeError, match=r"Loose\.data"):
        RecordDecoder(Loose)


def test_repeated_contacts_share_memory() -> None:
    contact = Contact(PeerId(b"k" * 32), ("/ip4/192.0.2.7/tcp/4001",))
    first, again = (decode(encode(ForwardJoin(contact, hops)), LAPTOP) for hops in (1, 2))
    assert isinstance(first, ForwardJoin)
    assert isinstance(again, ForwardJoin)
    assert first.newcomer.peer is again.newcomer.peer
    assert first.newcomer.addresses is again.newcomer.addresses
