"""A training script for Hugging Face's Trainer. `SwarmCallback` makes it peer-to-peer.

    pip install 'p2pnode[transformers]'
    python examples/loops/hf_trainer.py  # prints an invitation
    python examples/loops/hf_trainer.py 1 node2 INVITATION  # on a second machine

Each node trains on half of the digits, and both learn all of them.
"""

import argparse
import os

import torch
from transformers import Trainer, TrainingArguments, ViTConfig, ViTForImageClassification

import p2pnode
from p2pnode.integrations.transformers import SwarmCallback
from p2pnode.tasks.digits import digits

parser = argparse.ArgumentParser()
parser.add_argument("half", nargs="?", type=int, default=0, help="0: even digits, 1: odd digits")
parser.add_argument("data_dir", nargs="?", default="node")
parser.add_argument("invitation", nargs="?")
args = parser.parse_args()

data = digits(p2pnode.Shard())
train, test = (
    [
        {"pixel_values": image.view(1, 8, 8), "labels": label}
        for image, label in zip(*pairs, strict=True)
    ]
    for pairs in (data.train_data, data.test_data)
)
local_samples = [sample for sample in train if sample["labels"] % 2 == args.half]

torch.manual_seed(1)
model = ViTForImageClassification(
    ViTConfig(
        image_size=8,
        patch_size=2,
        num_channels=1,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_labels=10,
    )
)


def accuracy(predictions):
    return {"accuracy": float((predictions.predictions.argmax(1) == predictions.label_ids).mean())}


trainer = Trainer(
    model,
    TrainingArguments(
        f"{args.data_dir}-trainer",
        # All sites take the same steps, so a smaller site repeats its data more often.
        max_steps=int(os.environ.get("TRAIN_STEPS", "5000")),
        learning_rate=2e-3,
        per_device_train_batch_size=32,
        eval_strategy="steps",
        eval_steps=500,
        save_strategy="no",
        logging_steps=500,
        disable_tqdm=True,
        report_to=[],
    ),
    train_dataset=local_samples,
    eval_dataset=test,
    compute_metrics=accuracy,
    callbacks=[
        SwarmCallback("digits", min_members=2, invitation=args.invitation, data_dir=args.data_dir)
    ],
)
trainer.train()
print(f"at the end {trainer.evaluate()['eval_accuracy']:.3f}", flush=True)
