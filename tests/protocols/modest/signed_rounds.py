"""Signed rounds with any fields, as an attacker could send them."""

from p2pnode.protocols.modest.messages import Branch, Round, SignedRound, sign_round
from p2pnode.protocols.modest.sampling import NUM_POSITIONS
from tests.support.core import SCOPE, SIZE, digest_of, identity

ATTACKER = 1


def signed_round(author: int = ATTACKER, **fields: object) -> SignedRound:
    """Return a round signed by the attacker, or by another author."""
    usual = {
        "number": 5,
        "attempt": 0,
        "share": NUM_POSITIONS,
        "base": digest_of("base"),
        "size": SIZE,
        "age": 10,
        "branches": (Branch(b"abcd", 5),),
    }
    return sign_round(identity(author), SCOPE, Round(identity(author).peer, **(usual | fields)))  # type: ignore[arg-type]
