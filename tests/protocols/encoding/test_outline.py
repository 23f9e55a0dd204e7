"""Outlines show users where two models differ."""

import itertools

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from p2pnode.protocols.encoding.frozen import frozen_digest
from p2pnode.protocols.encoding.outline import difference, outline_text
from p2pnode.protocols.encoding.tensors import schema_of
from p2pnode.protocols.wire.limits import TEXT_BYTES_MAX
from tests.support import letters

PREFIX = "base_model.model.distilbert.transformer.layer."


def outline(*sizes: int, frozen: int | None = None) -> tuple[str, ...]:
    """Outline linear layers of these sizes. `frozen` seeds a frozen layer before them."""
    layers: list[nn.Module] = [nn.Linear(fan_in, two) for fan_in, two in itertools.pairwise(sizes)]
    if frozen is None:
        return schema_of(nn.Sequential(*layers)).outline
    torch.manual_seed(frozen)
    model = nn.Sequential(*layers, nn.Linear(3, 3).requires_grad_(False))
    return schema_of(
        model,
        [name for name, value in model.named_parameters() if value.requires_grad],
        frozen_digest(model),
    ).outline


def adapted(rank: int, name: str = "distilbert") -> tuple[str, ...]:
    """Outline a pretrained model with LoRA, whose differing layers have long names."""
    prefix = PREFIX.replace("distilbert", name)
    adapters = [
        f"{prefix}{block}.attention.{part}.{line}"
        for block in range(6)
        for part in ("q_lin", "v_lin")
        for line in (f"lora_A.default.weight {rank}x768", f"lora_B.default.weight 768x{rank}")
    ]
    heads = [
        f"base_model.model.{layer}.modules_to_save.default.{line}"
        for layer, out in (("pre_classifier", 768), ("classifier", 2))
        for line in (f"weight {out}x768", f"bias {out}")
    ]
    return (*adapters, *heads, "frozen parameters eace46ff")


def describe(ours: tuple[str, ...], theirs: str) -> str:
    mismatch = difference(ours, theirs)
    return "; ".join([mismatch.text, *mismatch.hints]) if mismatch else ""


@pytest.mark.parametrize(
    ("ours", "theirs", "says"),
    [
        (
            outline(8, 16, 3),
            outline(8, 16, 4),
            "'1.weight' is 4x16 there and 3x16 here; check that both have the same number",
        ),
        (outline(8, 16, 3), outline(9, 16, 3), "'0.weight' is 16x9 there and 16x8 here"),
        (outline(8, 3), outline(8, 3, 3), "it has a tensor '1.weight' (3x3) that ours lacks"),
        (outline(8, 3, 3), outline(8, 3), "it has 2 tensors, ours has 4"),
        (
            outline(3, 3, frozen=1),
            outline(3, 3, frozen=2),
            "its frozen parameters differ from ours; start both from the same",
        ),
        (outline(9, *[8] * 40), outline(7, *[8] * 40), "'0.weight' is 8x7 there and 8x9 here"),
        (
            outline(9, *range(8, 48)),
            outline(7, *range(8, 48)),
            "one of its first layers differs",
        ),
        (
            adapted(rank=8),
            adapted(rank=4),
            f"'{PREFIX}5.attention.q_lin.lora_A.default.weight' is 4x768 there and 8x768 here",
        ),
        (adapted(rank=8), adapted(rank=8, name="bert"), "its layers differ from ours"),
        ((), outline(8, 3), ""),
        (
            outline(8, 3),
            outline(8, 3),
            "its tensors match ours, but its initial weights",
        ),
        (
            (*outline(8, 3), "entries sparse-27"),
            (*outline(8, 3), "entries log"),
            "it exchanges log, but this node uses sparse-27;",
        ),
        (
            (*outline(8, 16, 3), "entries sparse-195"),
            (*outline(8, 16, 4), "entries sparse-212"),
            "'1.weight' is 4x16 there and 3x16 here; check that both have the same number",
        ),
        (
            (*adapted(rank=8), "entries sparse-4800000"),
            (*adapted(rank=4), "entries sparse-2400000"),
            f"'{PREFIX}5.attention",
        ),
        (
            outline(8, 3),
            (*outline(8, 3), "entries log"),
            "it exchanges log, but this node uses models; set the same mode",
        ),
        (
            (*outline(8, 3), "entries log"),
            outline(8, 3),
            "it exchanges models, but this node uses log; set the same mode",
        ),
    ],
)
def test_the_first_difference_is_named(
    ours: tuple[str, ...], theirs: tuple[str, ...], says: str
) -> None:
    description = describe(ours, outline_text(theirs, TEXT_BYTES_MAX))
    assert description.startswith(says)
    assert bool(description) == bool(says)


@given(text=st.text(letters.ANY, max_size=200))
@settings(max_examples=50, deadline=None, database=None)
def test_peer_text_is_only_quoted_or_compared(text: str) -> None:
    assert "\n" not in describe(outline(8, 3), text)
    assert "\n" not in describe(outline(8, 3), f"3; {text}")


def test_outline_fits_its_size_limit() -> None:
    assert len(outline_text(outline(*[8] * 90), TEXT_BYTES_MAX).encode()) <= TEXT_BYTES_MAX
