"""Members for the tests of training loops. See `tests.support.sites`."""

import math
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.site_fixtures import ann, bob, cat, lab, real_world  # noqa: F401
from tests.support.sites import Site, network_with_unused_parameter, train_until
from tests.support.sparse_loop import disable_stride_limit


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def partners(ann: Site, bob: Site, monkeypatch: pytest.MonkeyPatch) -> tuple[Site, Site]:  # noqa: F811
    """Two members of an open-ended run that have both applied updates of the other."""
    disable_stride_limit(monkeypatch)
    pair = (ann, bob)
    for site in pair:
        site.join(math.inf, network_with_unused_parameter())
    train_until(pair, lambda: all(each.swarm.status().merges > 2 for each in pair), "merges")
    return pair
