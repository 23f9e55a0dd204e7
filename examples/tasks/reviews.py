"""Fine-tune a language model on film reviews with a prompt, and without a backward pass.

    pip install peft transformers
    p2pnode run --task examples/tasks/reviews.py:make_task --mode scalars
    p2pnode run --task examples/tasks/reviews.py:make_reward_task --data-dir reward-node

DistilRoBERTa completes "<review> It was <mask>." with "terrible" or "great", as in MeZO (Malladi et
al. 2023, arXiv 2305.17333). To suit a CPU, the LoRA adapter covers only the three linear layers
after the last attention. Everything before them runs once per review, which takes a few minutes,
and is then cached. On a GPU, adapt all layers.

Data: sentence polarity dataset 1.0 (Pang and Lee, ACL 2005).
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from functools import cache, partial
from hashlib import sha256

import numpy as np
import torch
from filelock import FileLock
from huggingface_hub import cached_assets_path
from peft import LoraConfig, inject_adapter_in_model
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, gelu
from transformers import AutoModelForMaskedLM, AutoTokenizer

from p2pnode import Metric, Shard, Task
from p2pnode.tasks.downloads import fetch_file

BASE = "distilbert/distilroberta-base"
PROMPT = "{} It was <mask>."
ANSWERS = (" terrible", " great")  # One token each.
NUM_REVIEWS = 5000  # Of 10,662. The first fifth is test data.
ENCODING_BATCH_SIZE = 16

SOURCE = (
    "https://raw.githubusercontent.com/dennybritz/cnn-text-classification-tf/"
    "a0d0e9742b3dc42194955e78858f7be93027c75e/data/rt-polaritydata/"
)
SHA256 = {
    "rt-polarity.neg": "2d11cfbc790f1cd96d78339f41ce53ced1efa83cd22d37d6788fa3fe3d17e2fd",
    "rt-polarity.pos": "4134882974a28d0c7b5151256f0e33a6169984ee7372c279e673f1114f475d58",
}


def make_task(shard: Shard, num_reviews: int = NUM_REVIEWS) -> Task:
    """Return the task of choosing the right answer, with cross-entropy as its loss."""
    states = mask_states(num_reviews)
    labels = read_reviews()[1][:num_reviews]
    num_tests = num_reviews // 5
    mine = num_tests + shard.split(labels[num_tests:].numpy())
    adapter = LoraConfig(r=4, target_modules=["dense"])
    return Task(
        model=inject_adapter_in_model(adapter, LastLayers()),
        train_data=(states[mine], labels[mine]),
        test_data=(states[:num_tests], labels[:num_tests]),
        loss=cross_entropy,
        optimizer=partial(torch.optim.AdamW, lr=1e-3),  # For the other modes.
        eval_batch_size=256,
    )


def make_reward_task(shard: Shard, num_reviews: int = NUM_REVIEWS) -> Task:
    """Return the same task with a reward that has no gradient. Larger batches tie less often."""
    metric = Metric(exact_match, "exact match", percent=True, is_mean=True)
    task = make_task(shard, num_reviews)
    return replace(
        task, loss=None, optimizer=None, reward=exact_match, metric=metric, batch_size=64
    )


def exact_match(scores: Tensor, labels: Tensor) -> float:
    return float((scores.argmax(1) == labels).float().mean())


class LastLayers(nn.Module):
    """Maps the last attention's output at the mask (n, 768) to the answers' logits (n, 2)."""

    def __init__(self) -> None:
        super().__init__()
        model, tokenizer = pretrained()
        block = model.roberta.encoder.layer[-1]
        self.intermediate = deepcopy(block.intermediate)
        self.output = deepcopy(block.output)
        self.dense = deepcopy(model.lm_head.dense)
        self.norm = deepcopy(model.lm_head.layer_norm)
        tokens = tokenizer.encode("".join(ANSWERS), add_special_tokens=False)
        self.answers = nn.Linear(model.config.hidden_size, len(ANSWERS))
        vocabulary = model.lm_head.decoder.state_dict()
        self.answers.load_state_dict({name: rows[tokens] for name, rows in vocabulary.items()})

    def forward(self, states: Tensor) -> Tensor:
        hidden = self.output(self.intermediate(states), states)
        return self.answers(self.norm(gelu(self.dense(hidden))))


@cache
def pretrained():
    return AutoModelForMaskedLM.from_pretrained(BASE).eval(), AutoTokenizer.from_pretrained(BASE)


def mask_states(num_reviews: int) -> Tensor:
    """Return the inputs of `LastLayers` for the first reviews, from the cache if possible."""
    prompts = [PROMPT.format(review) for review in read_reviews()[0][:num_reviews]]
    name = sha256("\n".join([BASE, *prompts]).encode()).hexdigest()
    path = cached_assets_path("p2pnode", "reviews") / f"{name}.safetensors"
    with FileLock(path.with_suffix(".lock")):  # Nodes on one machine compute them only once.
        if not path.exists():
            save_file({"states": encode(prompts)}, path.with_suffix(".part"))
            path.with_suffix(".part").rename(path)
    return load_file(path)["states"]


@torch.no_grad()
def encode(prompts: list[str]) -> Tensor:
    model, tokenizer = pretrained()
    outputs = []
    last_attention = model.roberta.encoder.layer[-1].attention.output
    states = torch.empty(len(prompts), model.config.hidden_size)
    by_length = torch.tensor([len(ids) for ids in tokenizer(prompts).input_ids]).argsort()
    with last_attention.register_forward_hook(lambda _, inputs, output: outputs.append(output)):
        for rows in by_length.split(ENCODING_BATCH_SIZE):
            batch = tokenizer([prompts[row] for row in rows], padding=True, return_tensors="pt")
            model.roberta(batch.input_ids, batch.attention_mask)
            states[rows] = outputs.pop()[batch.input_ids == tokenizer.mask_token_id]
    return states


@cache
def read_reviews() -> tuple[list[str], Tensor]:
    """Return all reviews in a fixed random order, and their labels: 1 for positive."""
    texts = []
    labels = []
    for label, (name, digest) in enumerate(SHA256.items()):
        content = fetch_file(f"text/{name}", SOURCE + name, digest, gzipped=False)
        lines = content.decode().strip().split("\n")
        texts += [line.strip() for line in lines]
        labels += [label] * len(lines)
    order = np.random.default_rng(0).permutation(len(texts))
    return [texts[index] for index in order], torch.tensor(labels)[order]
