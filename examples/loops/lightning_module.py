"""A training script for Lightning. `SwarmCallback` makes it peer-to-peer.

    pip install 'p2pnode[lightning]'
    python examples/loops/lightning_module.py  # prints an invitation
    python examples/loops/lightning_module.py 1 node2 INVITATION  # on a second machine

Each node trains on half of the digits, and both learn all of them.
"""

import argparse
import os

import lightning
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

import p2pnode
from p2pnode.integrations.lightning import SwarmCallback
from p2pnode.tasks.digits import digits

LARGEST_SITE = 724  # Its number of samples.

parser = argparse.ArgumentParser()
parser.add_argument("half", nargs="?", type=int, default=0, help="0: even digits, 1: odd digits")
parser.add_argument("data_dir", nargs="?", default="node")
parser.add_argument("invitation", nargs="?")
args = parser.parse_args()


class Digits(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10)
        )

    def training_step(self, batch, index):
        return cross_entropy(self.layers(batch[0]), batch[1])

    def validation_step(self, batch, index):
        outputs = self.layers(batch[0])
        self.log("val_loss", cross_entropy(outputs, batch[1]))
        self.log("val_accuracy", (outputs.argmax(1) == batch[1]).float().mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05, momentum=0.9)


data = digits(p2pnode.Shard())
images, labels = data.train_data
is_local = labels % 2 == args.half
training = TensorDataset(images[is_local], labels[is_local])
# All sites take the steps of the largest site, so a smaller site repeats some of its data.
sampler = RandomSampler(training, num_samples=max(len(training), LARGEST_SITE))
train = DataLoader(training, batch_size=32, sampler=sampler)
test = DataLoader(TensorDataset(*data.test_data), batch_size=360)

torch.manual_seed(1)
model = Digits()
trainer = lightning.Trainer(
    max_epochs=int(os.environ.get("TRAIN_EPOCHS", "30")),  # The same on all members.
    accelerator="cpu",
    enable_progress_bar=False,
    default_root_dir=f"{args.data_dir}-lightning",
    enable_model_summary=False,
    logger=False,
    callbacks=[
        SwarmCallback("digits", min_members=2, invitation=args.invitation, data_dir=args.data_dir)
    ],
)
trainer.fit(model, train, test)
[metrics] = trainer.validate(model, test, verbose=False)
print(f"at the end {metrics['val_accuracy']:.3f}", flush=True)
