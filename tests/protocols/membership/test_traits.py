"""Members compare their models' traits once per link, and keep the link if they differ."""

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.wire.messages import Hello, ModelTraits, Trait
from tests.support.core import SCHEMA, SWARM, Bench

RELU = (Trait("1", "type", "ReLU"),)


@pytest.mark.parametrize(
    ("remote", "kind"),
    [
        (Trait("1", "type", "Tanh"), fx.ReportKind.OTHER_FUNCTION),
        (Trait("1", "type", "ReLU"), fx.ReportKind.SAME_FUNCTION),
        (Trait("1", "a setting of a later version", "1"), fx.ReportKind.SAME_FUNCTION),
    ],
)
def test_traits_are_compared_once(remote: Trait, kind: fx.ReportKind) -> None:
    bench = Bench(traits=RELU)
    bench.up(1)
    bench.say(1, Hello(swarm_digest(SWARM), SCHEMA, ()))
    effects = bench.say(1, ModelTraits((remote,))) + bench.say(1, ModelTraits((remote,)))
    assert [effect.kind for effect in effects if isinstance(effect, fx.Report)] == [kind]
    assert not any(isinstance(effect, fx.Hangup) for effect in effects)
