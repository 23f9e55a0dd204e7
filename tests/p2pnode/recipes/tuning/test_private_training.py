"""The noisy gradients and the held-out split of private tuning."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from p2pnode.recipes.tuning.examples import read_examples
from p2pnode.recipes.tuning.private_training import NoisyGradients


def gradient(
    example: Callable[[int], Tensor], *, count: int, batch_size: int, noise: float = 0.0
) -> Tensor:
    """Return one step's gradient with a clip of 2, where `example` gives each example's own."""
    model = nn.Linear(len(example(0)), 1, bias=False)
    NoisyGradients(
        model,
        lambda index: model(example(index)).sum(),
        num_examples=count,
        declared=count,
        batch_size=batch_size,
        clip=2.0,
    ).compute(noise)
    assert model.weight.grad is not None
    return model.weight.grad[0]


def test_clips_each_example_separately_and_skips_a_faulty_one() -> None:
    examples = torch.diag(torch.tensor([1000.0, 0.5, -30.0, math.nan]))
    found = gradient(examples.__getitem__, count=4, batch_size=4)
    assert (4 * found).tolist() == pytest.approx([2.0, 0.5, -2.0, 0.0], abs=1e-4)


def test_adds_noise_in_proportion_to_the_clip_that_no_seed_repeats() -> None:
    found = []
    for _ in range(2):
        torch.manual_seed(0)
        found.append(gradient(lambda _: torch.zeros(20_000), count=4, batch_size=4, noise=1.5))
    assert float(found[0].std()) == pytest.approx(1.5 * 2.0 / 4, rel=0.05)
    assert abs(float(torch.corrcoef(torch.stack(found))[0, 1])) < 0.05


def test_draws_examples_independently_and_hides_their_exact_number() -> None:
    examples = torch.eye(70)
    steps = torch.stack([gradient(examples.__getitem__, count=70, batch_size=8) for _ in range(99)])
    sizes = (steps != 0).sum(dim=1).float()
    assert steps.unique().tolist() == [0, 1 / 8], "the divisor is that for 64 examples"
    assert float(sizes.mean()) == pytest.approx(70 / 8, abs=1.7)
    assert float(sizes.std()) > 1.5


def test_one_more_example_moves_no_other_into_or_out_of_training(tmp_path: Path) -> None:
    def training_texts(numbers: range) -> set[str]:
        path = tmp_path / "texts.jsonl"
        path.write_text("\n".join(json.dumps({"text": f"text {number}"}) for number in numbers))
        return {example["text"] for example in read_examples(path, is_private=True)[0]}

    fewer = training_texts(range(1, 200))
    assert 160 < len(fewer) < 199
    assert fewer ^ training_texts(range(200)) <= {"text 0"}
