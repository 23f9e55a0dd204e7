"""A member that stays online without training, for members that are never online together.

    python examples/loops/always_on.py  # prints an invitation

The other members train in an open-ended run, in which nobody waits. Each continues where the last
has stopped:

    p2pnode.join(model, steps=math.inf, invitation=INVITATION, continue_finished=True)

This member needs their model, but no data. Stop it with Ctrl-C; it returns to the same run.
"""

import argparse
import time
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
    ),
):
    while True:  # Without `steps`, a member receives and serves updates in the background.
        time.sleep(60)
