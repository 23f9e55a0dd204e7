"""Scripts with custom loops.

The documented examples learn from each other, and a multi-process job acts as one node.
"""

import math
import os
import re
import runpy
import signal
from contextlib import AbstractContextManager
from functools import partial
from importlib.util import find_spec
from multiprocessing.process import BaseProcess
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.errors import NotRunning
from p2pnode.monitoring.client import ask
from p2pnode.status.holdup import HoldupCause
from p2pnode.tasks.digits import digits
from tests.support import emulated_cuda
from tests.support.scripts import end_well, forked, invitation_of, run_interruptibly, run_script
from tests.support.sites import ALONE, Site, take_step
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long
EXAMPLES = Path(__file__).parents[3] / "examples" / "loops"
THIRD_PARTY = pytest.mark.third_party
ENDLESS = {"TRAIN_EPOCHS": 10**5}
# So that they learn from each other within seconds.
OFTEN = {"P2PNODE_CYCLE_S": 0.05}


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("name", "other", "length", "package"),
    [
        ("custom_loop", "several_gpus", {"TRAIN_EPOCHS": 30}, "torch"),
        ("forward_only", "forward_only", {"TRAIN_STEPS": 1500}, "torch"),
        pytest.param(
            "lightning_module",
            "lightning_module",
            {"TRAIN_EPOCHS": 20},
            "lightning",
            marks=THIRD_PARTY,
        ),
        pytest.param(
            "hf_trainer", "hf_trainer", {"TRAIN_STEPS": 600}, "transformers", marks=THIRD_PARTY
        ),
    ],
)
def test_loops_that_each_know_half_of_the_classes_learn_all(
    name: str, other: str, length: dict[str, int], package: str, tmp_path: Path
) -> None:
    """Runs the documented examples unmodified: a plain loop, a two-process job, stock scripts."""
    if find_spec(package) is None:  # importing it takes seconds
        pytest.skip("pip install -c constraints.txt -r .ci/requirements-frameworks.txt")
    first_dir = tmp_path / "a"
    outputs = [tmp_path / "first", tmp_path / "second"]
    start = partial(forked, run_script, **length)
    with start(EXAMPLES / f"{name}.py", "0", first_dir, output=outputs[0]) as first:
        arguments = ("1", tmp_path / "b", invitation_of(first_dir, first))
        count = 2 if other == "several_gpus" else 1
        with start(EXAMPLES / f"{other}.py", *arguments, output=outputs[1], count=count) as second:
            end_well([*first, *second])
    first_accuracy, second_accuracy = (float(path.read_text().split()[-1]) for path in outputs)
    assert first_accuracy == second_accuracy > 0.55  # Alone it would be at most half.
    if name == "custom_loop":
        saved = [torch.load(tmp_path / f"{node}-model.pt") for node in ("a", "b")]
        torch.testing.assert_close(*saved, rtol=0, atol=0)


def run_on_emulated_gpu(path: Path, *arguments: str | Path) -> None:
    emulated_cuda.install(has_float64=False)
    run_script(path, *arguments)


@pytest.mark.quality
def test_hardware_check_passes_on_a_gpu_beside_a_cpu(tmp_path: Path) -> None:
    if obstacle := emulated_cuda.obstacle():
        pytest.skip(obstacle)
    script = (EXAMPLES / "hardware_check.py", "--digits", "--width=4", "--steps=150", "--data-dir")
    outputs = [tmp_path / "gpu", tmp_path / "cpu"]
    with forked(run_on_emulated_gpu, *script, tmp_path / "a", "0", output=outputs[0]) as first:
        invitation = invitation_of(tmp_path / "a", first)
        with forked(
            run_script, *script, tmp_path / "b", "1", output=outputs[1], P2PNODE_JOIN=invitation
        ) as second:
            for process in (*first, *second):
                process.join()
    texts = [path.read_text() for path in outputs]
    assert [process.exitcode for process in (*first, *second)] == [0, 0], texts
    assert "on cuda" in texts[0]
    [digest], [other] = (re.findall(r"model: (\w+)", text) for text in texts)
    assert digest == other


def test_hardware_check_fails_if_a_member_is_lost(tmp_path: Path) -> None:
    script = (EXAMPLES / "hardware_check.py", "--digits", "--width=2", "--steps=60", "--data-dir")
    start = partial(forked, run_script, *script, P2PNODE_PATIENCE_S=0)
    with start(tmp_path / "a", "0", output=tmp_path / "out") as first:
        invitation = invitation_of(tmp_path / "a", first)
        model = runpy.run_path(str(script[0]))["resnet18"](2)
        arguments = {"invitation": invitation, "data_dir": tmp_path / "b", "config": ALONE}
        swarm = p2pnode.join(model, steps=60, **arguments)
        wait_for(lambda: ask(tmp_path / "a", {"do": "status"})["steps"], "its first step")
        swarm.suspend()

        def is_missed() -> bool:
            holdup = ask(tmp_path / "a", {"do": "status"})["holdup"]
            return holdup is not None and holdup["cause"] == HoldupCause.SILENT

        wait_for(is_missed, "its wait for the quorum")
        ask(tmp_path / "a", {"do": "proceed"})
        first[0].join()
    assert first[0].exitcode == 1
    assert "training alone" in (tmp_path / "out").read_text(), "it has not crashed"


@pytest.mark.smoke
def test_loops_learn_from_each_other_by_sparse_updates(tmp_path: Path) -> None:
    """Two copies of the plain loop, each with half of the classes, end with the same model."""
    first_dir = tmp_path / "a"
    second_dir = tmp_path / "b"
    settings = {**ENDLESS, **OFTEN}
    with forked(
        run_script,
        EXAMPLES / "custom_loop.py",
        "0",
        first_dir,
        output=tmp_path / "first",
        **settings,
    ) as first:
        arguments = ("1", second_dir, invitation_of(first_dir, first))
        with forked(
            run_script,
            EXAMPLES / "custom_loop.py",
            *arguments,
            output=tmp_path / "second",
            **settings,
        ):
            wait_for(
                lambda: min(accuracy_at(first_dir) or 0, accuracy_at(second_dir) or 0) > 0.8,
                "what alone would be at most half",
            )
            assert ask(first_dir, {"do": "status"})["ledger"]["authors"] == 2


def test_always_on_member_passes_progress_to_a_later_member_after_a_restart(tmp_path: Path) -> None:
    inputs, labels = digits(p2pnode.Shard()).train_data
    day, night = (nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)) for _ in range(2))
    optimizer = torch.optim.Adam(day.parameters(), 0.002)
    directory = tmp_path / "always-on"
    always_on = Site(directory)
    example = EXAMPLES / "always_on.py"
    start = partial(forked, run_interruptibly, example, directory, output=tmp_path / "out")
    with start() as script:
        with Site(tmp_path / "day", always_on).join(math.inf, day, samples=len(labels)) as swarm:
            for _ in range(300):
                take_step(swarm, optimizer, nn.functional.cross_entropy(day(inputs), labels))
        os.kill(script[0].pid, signal.SIGINT)
        end_well(script)
    with start(), Site(tmp_path / "night", always_on).join(math.inf, night):
        assert (night(inputs).argmax(1) == labels).float().mean() > 0.8


def write_colors(directory: Path, *colors: str) -> Path:
    """Write noisy images of various sizes, with one class per color. Return `directory`."""
    from PIL import Image, ImageColor

    generator = np.random.default_rng(list(directory.name.encode()))
    for color in colors:
        (directory / color).mkdir(parents=True)
        for number in range(60):
            shape = (*generator.integers(20, 60, size=2), 3)
            pixels = generator.normal(ImageColor.getrgb(color), 60, shape).clip(0, 255)
            Image.fromarray(pixels.astype(np.uint8)).save(directory / color / f"{number}.png")
    return directory


@pytest.mark.third_party
def test_image_classifier_learns_the_classes_of_both_members(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    from PIL import Image

    base = tmp_path / "base"
    config = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[16], depths=[1])
    transformers.ResNetForImageClassification(config).save_pretrained(base)
    processor = transformers.ConvNextImageProcessorPil(do_resize=False)
    processor.save_pretrained(base)
    write_colors(tmp_path / "ann", "red", "blue")
    (tmp_path / "ann/green").mkdir()
    write_colors(tmp_path / "bob", "blue", "green")

    def member(name: str, *flags: str) -> AbstractContextManager[list[BaseProcess]]:
        options = [f"--model={base}", "--size=16", "--epochs=25", "--learning-rate=0.01", *flags]
        arguments = [tmp_path / name, f"--out={tmp_path / name}-model", *options]
        example = EXAMPLES / "image_classifier.py"
        return forked(run_script, example, *arguments, output=tmp_path / f"{name}.out")

    with (
        member("ann") as ann,
        member("bob", "--join", invitation_of(tmp_path / "ann-model/node", ann)) as bob,
    ):
        end_well([*ann, *bob])

    colors = ["red", "green", "blue"]
    images = [Image.new("RGB", (16, 16), color) for color in colors]
    pixels = processor(images, return_tensors="pt").pixel_values
    outputs = []
    for name in ("ann", "bob"):
        saved = tmp_path / f"{name}-model/model"
        model = transformers.AutoModelForImageClassification.from_pretrained(saved)
        outputs.append(model(pixels).logits)
        assert [model.config.id2label[int(index)] for index in outputs[-1].argmax(1)] == colors
    assert torch.equal(*outputs)


def accuracy_at(directory: Path) -> float | None:
    """Return the accuracy that the node reports, or None if there is no node or evaluation yet."""
    try:
        found: float | None = ask(directory, {"do": "status"})["test_accuracy"]
    except NotRunning, KeyError:  # it is starting
        return None
    return found
