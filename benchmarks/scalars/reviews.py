"""The task of examples/tasks/reviews.py, on cached outputs of DistilRoBERTa's last attention.

The default adapter changes only later layers, so it learns the same as with the whole model.
"""

import runpy
from copy import deepcopy
from functools import cache, partial
from hashlib import sha256
from types import SimpleNamespace
from typing import Any

import torch
from filelock import FileLock
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, gelu

from benchmarks import ROOT
from p2pnode import BalancedCrossEntropy, Shard, SubspaceAdapter, Task

EXAMPLE = ROOT / "examples" / "tasks" / "reviews.py"
REVIEWS = 5000
TEST_REVIEWS = 1000
ENCODING_BATCH_SIZE = 16


def make_task(shard: Shard, *, has_adapter: bool = True, is_balanced: bool = True) -> Task:
    """Return the task of training the three linear layers after the last attention."""
    states = mask_states()
    labels = example().read_reviews()[1][:REVIEWS]
    mine = TEST_REVIEWS + shard.split(labels[TEST_REVIEWS:].numpy())
    return Task(
        model=LastLayers(),
        train_data=(states[mine], labels[mine]),
        test_data=(states[:TEST_REVIEWS], labels[:TEST_REVIEWS]),
        loss=BalancedCrossEntropy(labels[mine]) if is_balanced else cross_entropy,
        optimizer=partial(torch.optim.AdamW, lr=1e-3),
        adapter=SubspaceAdapter() if has_adapter else None,
    )


def make_head_task(shard: Shard, **options: bool) -> Task:
    """Return the task of training only the answers' two rows of the output layer."""
    task = make_task(shard, **options)
    layers = task.model.eval()
    assert isinstance(layers, LastLayers)
    with torch.no_grad():
        task.train_data = (layers.features(task.train_data[0]), task.train_data[1])
        task.test_data = (layers.features(task.test_data[0]), task.test_data[1])
    task.model = layers.answers.requires_grad_()
    return task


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
        tokens = tokenizer.encode(example().ANSWERS, add_special_tokens=False)
        self.answers = nn.Linear(model.config.hidden_size, len(tokens))
        vocabulary = model.lm_head.decoder.state_dict()
        self.answers.load_state_dict({name: rows[tokens] for name, rows in vocabulary.items()})
        self.answers.requires_grad_(False)  # In the whole model, it is tied to the embeddings.

    def features(self, states: Tensor) -> Tensor:
        hidden = self.output(self.intermediate(states), states)
        features: Tensor = self.norm(gelu(self.dense(hidden)))
        return features

    def forward(self, states: Tensor) -> Tensor:
        logits: Tensor = self.answers(self.features(states))
        return logits


@cache
def example() -> Any:
    """Import examples/tasks/reviews.py, which needs `transformers`."""
    return SimpleNamespace(**runpy.run_path(str(EXAMPLE)))


@cache
def pretrained() -> tuple[Any, Any]:
    reviews = example()
    model = reviews.RobertaForMaskedLM.from_pretrained(reviews.BASE).eval()
    return model, reviews.AutoTokenizer.from_pretrained(reviews.BASE)


@cache
def mask_states() -> Tensor:
    """Return the inputs of `LastLayers` for the first reviews, from the cache if possible."""
    from huggingface_hub import cached_assets_path

    reviews = example()
    prompts = [reviews.PROMPT.format(text) for text in reviews.read_reviews()[0][:REVIEWS]]
    name = sha256("\n".join([reviews.BASE, *prompts]).encode()).hexdigest()
    path = cached_assets_path("p2pnode", "reviews") / f"{name}.safetensors"
    with FileLock(path.with_suffix(".lock")):  # Workers compute them only once.
        if not path.exists():
            save_file({"states": encode(prompts)}, path.with_suffix(".part"))
            path.with_suffix(".part").rename(path)
    return load_file(path)["states"]


@torch.no_grad()
def encode(prompts: list[str]) -> Tensor:
    model, tokenizer = pretrained()
    outputs: list[Tensor] = []
    last_attention = model.roberta.encoder.layer[-1].attention.output
    states = torch.empty(len(prompts), model.config.hidden_size)
    by_length = torch.tensor([len(ids) for ids in tokenizer(prompts).input_ids]).argsort()
    with last_attention.register_forward_hook(lambda _, inputs, output: outputs.append(output)):
        for rows in torch.split(by_length, ENCODING_BATCH_SIZE):
            batch = tokenizer([prompts[row] for row in rows], padding=True, return_tensors="pt")
            model.roberta(batch.input_ids, batch.attention_mask)
            states[rows] = outputs.pop()[batch.input_ids == tokenizer.mask_token_id]
    return states
