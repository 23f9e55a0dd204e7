"""A member that stays online without training, for members that are never online together.

    python examples/always_on.py                       # prints an invitation
    python examples/custom_loop.py 0 day INVITATION
    python examples/custom_loop.py 1 night INVITATION  # later; continues that training

It needs the members' model, but no data. Stop it with Ctrl-C; it returns to the same run. A member
that has finished comes back to that run with `join(..., continue_finished=True)`.
"""

import argparse
import math
from contextlib import suppress

import torch

import p2pnode

parser = argparse.ArgumentParser()
parser.add_argument("data_dir", nargs="?", default="always-on")
parser.add_argument("invitation", nargs="?")
args = parser.parse_args()

model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))

with (
    suppress(KeyboardInterrupt),
    p2pnode.join(
        model,
        "digits",
        invitation=args.invitation,
        continue_finished=True,  # Stay in this run, even if other members start another.
        data_dir=args.data_dir,
    ) as swarm,
):
    swarm.report_progress(p2pnode.Activity.EVALUATING)  # Nobody should wait for this member.
    swarm.idle(math.inf)
