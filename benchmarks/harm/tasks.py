"""The members' tasks. All use plain cross-entropy and a constant learning rate, as most people do.

Files are read from the directory in `P2PNODE_DATA`.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy

from benchmarks.common.data import CHARACTERS, CLASSES, Pairs, concatenate, shakespeare
from p2pnode import Task
from p2pnode.tasks.images import fashion_mnist_images
from p2pnode.tasks.partition import partition

IMAGE_SIDE = 14  # Fashion-MNIST at half its resolution.
IMAGES_PER_MEMBER = 1000
IMAGE_RATE = 0.001
VALIDATION_SAMPLES = 200
TEST_SAMPLES = 4000
HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")
TEXT_CONTEXT = 8  # Characters from which the next one is predicted.
FACTS_PER_FRIEND = 50
SYLLABLES = 24
PRICES = 90
PHRASINGS = 8  # The last two are held out.


@dataclass(frozen=True, slots=True)
class Site:
    """What one member has.

    Attributes:
        task: Its test data is the member's validation data.
        test_data: Samples for the results. Except at the hospitals, the member never sees them.
        speed: Steps per unit of time.
    """

    task: Task
    test_data: Pairs
    speed: float = 1.0


def images(members: int, seed: int, *, samples: int = IMAGES_PER_MEMBER) -> list[Site]:
    """Return members with random images of all classes."""
    return _image_sites([samples] * members, seed)


def unequal_images(seed: int) -> list[Site]:
    """Return members whose sizes differ 250-fold, and whose speeds differ eightfold."""
    sites = _image_sites([5000, 1000, 100, 20], seed)
    speeds = (0.5, 0.125, 1.0, 0.25)
    return [
        Site(site.task, site.test_data, speed) for site, speed in zip(sites, speeds, strict=True)
    ]


def disjoint_images(members: int, seed: int) -> list[Site]:
    """Return members that have no class in common. They are tested on all classes."""
    labels = _pooled_images()[0][1]
    owners = torch.from_numpy(np.random.default_rng(seed).permutation(CLASSES) % members)
    parts = [torch.nonzero(owners[labels] == member).flatten().numpy() for member in range(members)]
    return [_image_site(part, IMAGES_PER_MEMBER, seed) for part in parts]


def dirichlet_images(members: int, seed: int, *, alpha: float) -> list[Site]:
    """Return members with skewed classes. They are tested on all classes."""
    parts = partition(_pooled_images()[0][1].numpy(), members, seed, alpha)
    return [_image_site(part, IMAGES_PER_MEMBER, seed) for part in parts]


def hospitals(seed: int) -> list[Site]:
    """Return FLamby's four hospitals. Each is tested on its own patients."""
    sites = []
    for training, test in zip(*standardized_patients(), strict=True):
        task = _task(lambda: nn.Linear(13, 2), training, test, seed, rate=0.001, batch_size=4)
        sites.append(Site(task, test))
    return sites


def text_halves(seed: int) -> list[Site]:
    """Return two members that predict characters, from the halves of a text."""
    source = shakespeare()
    held_out = source.held_out[0][:, : TEXT_CONTEXT + 1].long()

    def make_model() -> nn.Module:
        return nn.Sequential(
            nn.Embedding(CHARACTERS, 16),
            nn.Flatten(),
            nn.Linear(16 * TEXT_CONTEXT, 64),
            nn.GELU(),
            nn.Linear(64, CHARACTERS),
        )

    sites = []
    for half in source.training.long().chunk(2):
        training, validation = half[:-20_000], half[-20_000:]
        rows = training.unfold(0, TEXT_CONTEXT + 1, 1)
        checked = validation.unfold(0, TEXT_CONTEXT + 1, 100)
        task = _task(make_model, _last_as_target(rows), _last_as_target(checked), seed, rate=0.003)
        sites.append(Site(task, _last_as_target(held_out)))
    return sites


def friends(seed: int) -> list[Site]:
    """Return four members that each know the prices of other made-up products.

    A question is a phrasing and the two syllables of a name. Members are tested on all products.
    """
    rng = np.random.default_rng(seed)
    names = rng.permutation(SYLLABLES**2)[: 4 * FACTS_PER_FRIEND]
    prices = rng.integers(PRICES, size=len(names))

    def questions(facts: Sequence[int], phrasings: range) -> Pairs:
        rows = [
            (SYLLABLES + phrasing, *divmod(names[fact], SYLLABLES), prices[fact])
            for fact in facts
            for phrasing in phrasings
        ]
        return _last_as_target(torch.tensor(rows))

    def make_model() -> nn.Module:
        embedding = nn.Embedding(SYLLABLES + PHRASINGS, 16)
        with torch.no_grad():
            embedding.weight[SYLLABLES:] *= 0.1  # As in a pretrained model, phrasings are alike.
        layers = nn.Flatten(), nn.Linear(3 * 16, 96), nn.GELU(), nn.Linear(96, PRICES)
        return nn.Sequential(embedding, *layers)

    taught, unseen = range(PHRASINGS - 2), range(PHRASINGS - 2, PHRASINGS)
    sites = []
    for friend in range(4):
        facts = range(friend, len(names), 4)
        task = _task(
            make_model, questions(facts, taught), questions(facts, unseen), seed, rate=0.003
        )
        sites.append(Site(task, questions(range(len(names)), unseen)))
    return sites


def _task(
    make_model: Callable[[], nn.Module],
    training: Pairs,
    validation: Pairs,
    seed: int,
    *,
    rate: float,
    batch_size: int = 32,
) -> Task:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        model = make_model()
    return Task(
        model=model,
        train_data=training,
        test_data=validation,
        loss=cross_entropy,
        optimizer=partial(torch.optim.Adam, lr=rate, fused=True),
        batch_size=batch_size,
        eval_batch_size=VALIDATION_SAMPLES,
    )


def _last_as_target(rows: Tensor) -> Pairs:
    return rows[:, :-1], rows[:, -1]


def _image_sites(sizes: Sequence[int], seed: int) -> list[Site]:
    labels = _pooled_images()[0][1]
    order = np.random.default_rng(seed).permutation(len(labels))
    parts = np.split(order, np.cumsum([size + VALIDATION_SAMPLES for size in sizes]))[:-1]
    return [_image_site(part, size, seed) for part, size in zip(parts, sizes, strict=True)]


def _image_site(indices: np.ndarray, samples: int, seed: int) -> Site:
    (inputs, labels), test = _pooled_images()
    order = torch.from_numpy(np.random.default_rng(seed).permutation(indices))
    training = order[: min(samples, len(order) * 5 // 6)]
    validation = order[len(training) :][: min(VALIDATION_SAMPLES, samples)]

    def make_model() -> nn.Module:
        return nn.Sequential(nn.Linear(IMAGE_SIDE**2, 64), nn.ReLU(), nn.Linear(64, CLASSES))

    task = _task(
        make_model,
        (inputs[training], labels[training]),
        (inputs[validation], labels[validation]),
        seed,
        rate=IMAGE_RATE,
    )
    return Site(task, test)


@cache
def _pooled_images() -> tuple[Pairs, Pairs]:
    """Return the training and the test images, with shape (samples, 196)."""
    data = fashion_mnist_images()

    def pooled(flat: Tensor) -> Tensor:
        return avg_pool2d(flat.view(-1, 1, 28, 28), 28 // IMAGE_SIDE).flatten(1)

    test = pooled(data.test_images[:TEST_SAMPLES]), data.test_labels[:TEST_SAMPLES]
    return (pooled(data.train_images), data.train_labels), test


def standardized_patients() -> tuple[list[Pairs], list[Pairs]]:
    """Return the hospitals' training data and their test data, standardized in common.

    A hospital that used its own statistics would hide how its patients differ from the others'.
    """
    training, test = zip(*map(_patients, HOSPITALS), strict=True)
    deviation, mean = torch.std_mean(concatenate(training)[0], dim=0)

    def standardize(parts: Sequence[Pairs]) -> list[Pairs]:
        return [((inputs - mean) / deviation, is_ill) for inputs, is_ill in parts]

    return standardize(training), standardize(test)


def _patients(hospital: str) -> list[Pairs]:
    """Return a hospital's training and test data, prepared as in FLamby (arXiv 2210.04620)."""
    directory = Path(os.environ["P2PNODE_DATA"], "heart-disease")
    table = np.genfromtxt(directory / f"processed.{hospital}.data", delimiter=",")
    table = np.delete(table, [10, 11, 12], axis=1)  # Mostly missing outside Cleveland.
    table = table[~np.isnan(table).any(axis=1)]
    chest_pain = table[:, [2]] == [2, 3, 4]
    electrocardiogram = table[:, [6]] == [1, 2]
    inputs = np.column_stack([table[:, [0, 1, 3, 4, 5, 7, 8, 9]], chest_pain, electrocardiogram])
    is_ill = table[:, -1] > 0
    test_rows = json.loads((directory / "test-rows.json").read_text())[hospital]
    is_tested = np.isin(np.arange(len(table)), test_rows)
    return [
        (torch.tensor(inputs[rows]).float(), torch.tensor(is_ill[rows]).long())
        for rows in (~is_tested, is_tested)
    ]
