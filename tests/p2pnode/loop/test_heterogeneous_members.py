"""examples/loops/distillation.py and prototypes.py beat training alone.

A member with labels for two of four digits is right about half the time alone.
"""

import csv
import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import fmean

import numpy as np
import pytest
from safetensors.torch import load_file
from torch.nn.functional import interpolate

import p2pnode
from p2pnode.tasks.digits import digits
from tests.support.scripts import end_well, forked, invitation_of, run_interruptibly
from tests.support.waiting import wait_for

EXAMPLES = Path(__file__).parents[3] / "examples" / "loops"
CLASSES = 4
GAIN_MIN = 0.15


def read_digits() -> tuple[np.ndarray, np.ndarray]:
    """Return uint8 images of 28 x 28 pixels, and their labels."""
    inputs, labels = digits(p2pnode.Shard()).train_data
    images = interpolate(inputs.view(-1, 1, 8, 8) - inputs.min(), size=28, mode="bilinear")
    return (255 * images / images.max()).squeeze(1).byte().numpy(), labels.numpy()


@contextmanager
def members(
    example: str, commands: Sequence[Sequence[str | Path]], directory: Path
) -> Iterator[list[BaseProcess]]:
    """Run the example with each list of arguments. Member 0 invites, and prints to `0.out`."""
    processes: list[BaseProcess] = []
    with ExitStack() as stack:
        for index, arguments in enumerate(commands):
            script = forked(
                run_interruptibly,
                EXAMPLES / example,
                *arguments,
                output=directory / f"{index}.out",
                P2PNODE_DATA_DIR=directory / f"node{index}",
                P2PNODE_JOIN=invitation_of(directory / "node0", processes) if index else "",
            )
            processes += stack.enter_context(script)
        yield processes


@pytest.mark.quality
def test_cnn_learns_the_classes_of_a_peer_with_an_mlp(tmp_path: Path) -> None:
    images, labels = read_digits()
    images = images[labels < CLASSES]
    labels = labels[labels < CLASSES]
    commands = []
    parts = {"cnn": np.flatnonzero(labels[:100] % 2), "mlp": np.arange(100, 300)}
    for index, (architecture, labeled) in enumerate(parts.items()):
        np.savez(
            tmp_path / f"{index}.npz",
            images=images[labeled],
            labels=labels[labeled],
            unlabeled=images[300:450],
            test_images=images[450:],
            test_labels=labels[450:],
        )
        commands.append([tmp_path / f"{index}.npz", architecture, "--steps=300"])

    with members("distillation.py", commands, tmp_path) as processes:
        end_well(processes)

    scores = dict(map(str.split, (tmp_path / "0.out").read_text().splitlines()))
    assert float(scores["together"]) > max(0.5, float(scores["alone"])) + GAIN_MIN
    first, second = map(load_file, tmp_path.glob("*.safetensors"))
    assert first.keys() != second.keys()


@pytest.mark.third_party
def test_prototypes_add_the_classes_of_a_peer(tmp_path: Path) -> None:
    if find_spec("transformers") is None:  # Importing it takes seconds.
        pytest.skip("pip install -c constraints.txt -r .ci/requirements-frameworks.txt")
    from PIL import Image

    images, labels = read_digits()

    def write(directory: Path, digit: int, part: slice) -> None:
        directory.mkdir(parents=True)
        for number, image in enumerate(images[labels == digit][part]):
            Image.fromarray(image).save(directory / f"{number}.png")

    commands = []
    for index in range(2):
        labeled = tmp_path / f"labeled{index}"
        new = tmp_path / f"new{index}"
        for digit in range(CLASSES):
            write(new / str(digit), digit, slice(5, 10))
            if digit % 2 == index:
                write(labeled / str(digit), digit, slice(5))
        commands.append([labeled, new, "--size=56"])
    write(tmp_path / "labeled0" / "too few to publish", CLASSES, slice(1))

    with members("prototypes.py", commands, tmp_path) as processes:
        last_lines = {
            tmp_path / "0.out": "members: 2, classes: 5",
            tmp_path / "1.out": "members: 2, classes: 4",
        }
        wait_for(
            lambda: all(
                path.exists() and line in path.read_text() for path, line in last_lines.items()
            ),
            "each other's classes",
        )
        for process in processes:
            os.kill(process.pid, signal.SIGINT)
        end_well(processes)

    for index in range(2):
        with (tmp_path / f"new{index}" / "predictions.csv").open() as file:
            rows = list(csv.DictReader(file))
        alone, together = (
            fmean(row[column] == Path(row["image"]).parent.name for row in rows)
            for column in ("alone", "together")
        )
        assert alone <= 0.5 < together - GAIN_MIN
