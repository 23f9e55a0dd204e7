"""A whole model that a script saves during training has nothing of p2pnode in it."""

import io
import time
from functools import partial

import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.serialization import get_unsafe_globals_in_checkpoint

from tests.support.sites import INPUTS, LABELS, PLAN, STEP_S, at_once, network, take_step


def code_in_file(model):
    file = io.BytesIO()
    torch.save(model, file)
    file.seek(0)
    return set(get_unsafe_globals_in_checkpoint(file))


@pytest.mark.long
def test_a_pickle_names_the_same_code_as_without_a_swarm_at_every_step(ann, bob):
    def script(site):
        swarm = site.join(PLAN, min_members=2)
        optimizer = site.make_optimizer()
        found = set()
        for _ in range(PLAN):
            time.sleep(STEP_S)
            take_step(swarm, optimizer, cross_entropy(swarm.model(INPUTS), LABELS))
            found |= code_in_file(swarm.model)
        swarm.close()
        return found | code_in_file(swarm.model)

    found = at_once(partial(script, ann), partial(script, bob))
    assert found == [code_in_file(network())] * 2
