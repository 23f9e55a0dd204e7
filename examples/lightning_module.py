"""A script with Lightning. The two lines with `SwarmCallback` in them make it peer-to-peer.

    pip install 'p2pnode[lightning]'
    python examples/lightning_module.py                       # `p2pnode invite --data-dir node` prints an invitation
    python examples/lightning_module.py 1 node2 INVITATION    # elsewhere: learns the other half of the classes

Each knows only half of the digits, and both learn all of them.
"""

import os
import sys

import lightning
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import p2pnode
from p2pnode.integrations.lightning import SwarmCallback
from p2pnode.tasks.digits import digits

half, directory, invitation = [*sys.argv[1:], *("0", "node", None)[len(sys.argv) - 1 :]]


class Digits(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10)
        )

    def training_step(self, batch, index):
        return cross_entropy(self.layers(batch[0]), batch[1])

    def validation_step(self, batch, index):
        self.log("val_accuracy", (self.layers(batch[0]).argmax(1) == batch[1]).float().mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05, momentum=0.9)


data = digits(p2pnode.Shard())
images, labels = data.train_data
mine = labels % 2 == int(half)
train = DataLoader(TensorDataset(images[mine], labels[mine]), batch_size=32, shuffle=True)
test = DataLoader(TensorDataset(*data.test_data), batch_size=360)

torch.manual_seed(1)  # start alike, if you can
model = Digits()
trainer = lightning.Trainer(
    max_steps=int(os.environ.get("TRAIN_STEPS", "20000")),
    accelerator="cpu",
    check_val_every_n_epoch=20,
    enable_progress_bar=False,
    default_root_dir=f"{directory}-lightning",
    enable_model_summary=False,
    logger=False,
    callbacks=[SwarmCallback("digits", invitation=invitation, data_dir=directory)],
)
trainer.fit(model, train, test)
print(
    f"at the end {trainer.validate(model, test, verbose=False)[0]['val_accuracy']:.3f}", flush=True
)
