"""Train without a backward pass through the model, in an ordinary loop.

    python examples/loops/forward_only.py                     # prints an invitation
    python examples/loops/forward_only.py 1 node2 INVITATION  # on a second machine

`ForwardOnly` turns two forward passes into a projected gradient (Spall 1992). The members exchange
sparse updates as usual: only daemons have `scalars` mode. The noise grows with the number of
trained parameters, so train few, and tune the learning rate.
"""

import argparse
import os

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.tasks.digits import digits


class ForwardOnly(nn.Module):
    """Makes `backward` yield the loss's gradient along one random direction, for tensor outputs."""

    def __init__(self, model: nn.Module, epsilon: float = 0.01) -> None:
        super().__init__()
        self.model = model
        self.epsilon = epsilon

    def forward(self, *inputs: Tensor) -> Tensor:
        self.model.eval()  # Dropout would differ between the two passes.
        if not (self.training and torch.is_grad_enabled()):
            return self.model(*inputs)
        trained = {name: each for name, each in self.model.named_parameters() if each.requires_grad}
        signs = {name: torch.randn_like(each).sign() for name, each in trained.items()}

        @torch.no_grad()
        def outputs_at(distance: float) -> Tensor:
            moved = {name: each + distance * signs[name] for name, each in trained.items()}
            return functional_call(self.model, moved, inputs)

        above = outputs_at(self.epsilon)
        below = outputs_at(-self.epsilon)
        slope = (above - below) / (2 * self.epsilon)
        position = sum((each * signs[name]).sum() for name, each in trained.items())
        return (above + below) / 2 + slope * (position - position.detach())


parser = argparse.ArgumentParser()
parser.add_argument("half", nargs="?", type=int, default=0, help="0 or 1")
parser.add_argument("data_dir", nargs="?", default="node")
parser.add_argument("invitation", nargs="?")
args = parser.parse_args()
steps = int(os.environ.get("TRAIN_STEPS", "3000"))

data = digits(p2pnode.Shard(args.half, 2, alpha=1.0))
inputs, labels = data.train_data
model = ForwardOnly(nn.Linear(64, 10))
optimizer = torch.optim.Adam(model.parameters(), 0.003)

with p2pnode.join(
    model, "digits", steps=steps, min_members=2, invitation=args.invitation, data_dir=args.data_dir
) as swarm:
    torch.seed()  # Members learn more along different directions.
    for rows in torch.randint(len(labels), (steps, 32)):
        loss = cross_entropy(model(inputs[rows]), labels[rows])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        swarm.step(loss)

inputs, labels = data.test_data
accuracy = float((model.eval()(inputs).argmax(1) == labels).float().mean())
print(f"accuracy {accuracy:.3f}")
torch.save(model.model.state_dict(), f"{args.data_dir}-model.pt")
