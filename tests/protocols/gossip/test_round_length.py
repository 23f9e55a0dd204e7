"""Rounds grow while exchanging a model is costly, unless merges do harm."""

import pytest

from p2pnode.protocols.gossip.round_length import EXCHANGE_SHARE_MAX, LARGE_BYTES, RoundLength
from p2pnode.protocols.gossip.settings import GossipSettings

# As measured with 25 million parameters on two busy cores.
STEP_S = 0.8
PUBLISH_S = 2.0
MERGE_S = 4.0


def test_a_large_model_spends_a_tenth_of_the_time_on_exchanges() -> None:
    length = RoundLength()
    first = length.choose(2, model_size=LARGE_BYTES)
    assert first == GossipSettings().local_steps
    length.record_training(first, learning_s=first * STEP_S, publish_s=PUBLISH_S, loss=1.0)
    length.record_merge(duration_s=MERGE_S, loss=1.0)
    exchange_s = PUBLISH_S + MERGE_S
    share = exchange_s / (exchange_s + length.choose(2, model_size=LARGE_BYTES) * STEP_S)
    assert share == pytest.approx(EXCHANGE_SHARE_MAX, abs=0.005)


@pytest.mark.parametrize(("loss_after_merges", "steps"), [(0.49, 80), (0.6, 20)])
def test_small_model_gets_long_rounds_only_while_merges_are_harmless(
    loss_after_merges: float, steps: int
) -> None:
    length = RoundLength()
    length.record_training(20, learning_s=0.02, publish_s=0.002, loss=2.3)
    for _ in range(10):
        length.record_training(20, learning_s=0.02, publish_s=0.002, loss=0.5)
        length.record_merge(duration_s=0.008, loss=loss_after_merges)
    assert length.choose(20, model_size=10_000) == steps
    length.record_merge(duration_s=0.008, loss=0.7)
    assert length.choose(20, model_size=10_000) == 20, "one merge that does is enough"
