"""Fine-tune a language model on film reviews with a prompt, and without a backward pass.

    pip install transformers
    p2pnode run --task examples/tasks/reviews.py:make_task --mode scalars
    p2pnode run --task examples/tasks/reviews.py:make_reward_task --data-dir reward-node

DistilRoBERTa completes "<review> It was <mask>." with "terrible" or "great", as in MeZO (Malladi et
al. 2023, arXiv 2305.17333). Each step runs the whole model twice. An export loads into
`RobertaForMaskedLM`. To suit a CPU, only short reviews are used; on a GPU, raise `words_max`.

Data: sentence polarity dataset 1.0 (Pang and Lee, ACL 2005).
"""

from dataclasses import replace
from functools import cache, partial

import numpy as np
import torch
from torch import Tensor
from transformers import AutoTokenizer, RobertaForMaskedLM

from p2pnode import BalancedCrossEntropy, Metric, Shard, SubspaceAdapter, Task
from p2pnode.tasks.downloads import fetch_file

BASE = "distilbert/distilroberta-base"
PROMPT = "{} It was <mask>."
ANSWERS = " terrible great"  # One token each.
TEST_REVIEWS = 500

SOURCE = (
    "https://raw.githubusercontent.com/dennybritz/cnn-text-classification-tf/"
    "a0d0e9742b3dc42194955e78858f7be93027c75e/data/rt-polaritydata/"
)
SHA256 = {
    "rt-polarity.neg": "2d11cfbc790f1cd96d78339f41ce53ced1efa83cd22d37d6788fa3fe3d17e2fd",
    "rt-polarity.pos": "4134882974a28d0c7b5151256f0e33a6169984ee7372c279e673f1114f475d58",
}


def make_task(shard: Shard, words_max: int = 14) -> Task:
    """Return the task of choosing the right answer, with cross-entropy as its loss."""
    tokenizer = AutoTokenizer.from_pretrained(BASE)
    model = Prompted.from_pretrained(BASE)
    model.mask = tokenizer.mask_token_id
    model.answers = tokenizer.encode(ANSWERS, add_special_tokens=False)

    reviews = zip(*read_reviews(), strict=True)
    samples = [(text, int(label)) for text, label in reviews if len(text.split()) <= words_max]
    training = samples[TEST_REVIEWS:]
    mine = [training[index] for index in shard.split([label for _, label in training])]

    def collate(batch: list[tuple[str, int]]) -> tuple[dict[str, Tensor], Tensor]:
        prompts = [PROMPT.format(text) for text, _ in batch]
        tokens = tokenizer(prompts, padding=True, return_tensors="pt")
        return dict(tokens), torch.tensor([label for _, label in batch])

    return Task(
        model=model,
        train_data=mine,
        test_data=samples[:TEST_REVIEWS],
        loss=BalancedCrossEntropy([label for _, label in mine]),
        optimizer=partial(torch.optim.AdamW, lr=1e-3),  # For the other modes.
        batch_size=16,
        collate=collate,
        adapter=SubspaceAdapter(),
    )


def make_reward_task(shard: Shard, words_max: int = 14) -> Task:
    """Return the same task with a reward that has no gradient. Larger batches tie less often."""
    metric = Metric(exact_match, "exact match", percent=True, is_mean=True)
    task = make_task(shard, words_max)
    return replace(
        task, loss=None, optimizer=None, reward=exact_match, metric=metric, batch_size=64
    )


def exact_match(scores: Tensor, labels: Tensor) -> float:
    return float((scores.argmax(1) == labels).float().mean())


class Prompted(RobertaForMaskedLM):
    """Returns the logits of the two answers at the mask, in the shape (reviews, 2)."""

    mask: int
    answers: list[int]

    def forward(self, input_ids: Tensor, attention_mask: Tensor) -> Tensor:
        states = self.roberta(input_ids, attention_mask).last_hidden_state
        return self.lm_head(states[input_ids == self.mask])[:, self.answers]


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
