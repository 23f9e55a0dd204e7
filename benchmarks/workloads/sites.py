"""The data of the workloads, divided among a few sites."""

import csv
import gzip
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import adaptive_avg_pool2d

from benchmarks.common.data import (
    CLASSES,
    Images,
    Pairs,
    concatenate,
    fashion_mnist,
    mnist,
    provided,
    shakespeare,
)
from p2pnode.tasks.partition import by_classes, partition

FULL_SIDE = 28
IMAGE_SIDE = 14
TRAINING_IMAGES = 6000
TEST_IMAGES = 3000
SKEW_ALPHA = 0.3
SIZE_RATIOS = (4, 3, 2, 1)  # Before the skew.
SITE_FRACTION_MIN = 0.24  # Of the mean size.
VALIDATION_FRACTION = 0.1
SPARE_IMAGES = 6000  # The last training images of the source, on which no workload trains.

PIXEL_MEAN = 0.286
PIXEL_DEVIATION = 0.353
DISJOINT_SIZES = (500, 2000, 8000)
DISJOINT_SOURCE_IMAGES = 30_000
ODD_CLASSES = 2
ALIKE_SITES = 4
ODD_SOURCE_IMAGES = 10_000

FOREIGN_ODDS = 0.02  # Of a class that belongs to another site, in `Split.SKEWED`.
MINORITY_IMAGES = 96
CONTEXT = 6  # Characters from which the next one is predicted.
TEST_STRIDE = 24  # Characters from one held-out sample to the next.
TEST_PASSAGE_STRIDE = 100
TEXT_SECTIONS = 10  # Each has about one play.

SCAN_SIDE = 16
SCAN_SIZES = (600, 400, 200, 100)
# The gain, offset, gamma and noise of each member's scanner.
SCANNERS = (
    (1.0, 0.0, 1.0, 0.05),
    (0.5, 0.3, 1.0, 0.05),
    (1.0, 0.0, 0.5, 0.2),
    (0.6, 0.1, 2.0, 0.1),
)
SHOES_AND_BAGS = (5, 7, 8, 9)
FOREGROUND_MIN = 0.1

PHOTO_SIDE = 24
PHOTO_COUNT = 2400
IMAGENET_MEAN = 0.45
IMAGENET_DEVIATION = 0.225

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
REVIEW_TOKENS = 24
# The negative and the positive reviews of each member, and last those of the test.
REVIEW_COUNTS = {"neg": (100, 260, 144, 500), "pos": (420, 60, 16, 500)}

RENTAL_SIZES = (3200, 2400, 1200, 600)
RENTAL_FEATURES = 6
WINDOW_HOURS = 12
HORIZON_HOURS = 6
BLOCK_HOURS = 120  # Windows overlap, so whole blocks are held out.
BLOCKS_PER_TEST_BLOCK = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Sites:
    """The members' data.

    Attributes:
        training: Of each member.
        validation: Of each member, and like its training data. Empty if no script validates.
        test: Of the whole swarm. No member sees it.
    """

    training: list[Pairs]
    validation: list[Pairs] = field(default_factory=list)
    test: Pairs

    def only(self, members: slice) -> Sites:
        """Return some of the sites, with the same test data."""
        return replace(self, training=self.training[members], validation=self.validation[members])


class Split(Enum):
    """How the images of `drawn` differ. If one site differs from the others, it is the last."""

    SIMILAR = auto()
    ROTATED = auto()  # By a quarter turn from site to site.
    INVERTED = auto()  # At the last site.
    SKEWED = auto()
    DISJOINT = auto()
    MINORITY = auto()  # Disjoint, and the last site repeats `MINORITY_IMAGES` images.
    EASY = auto()  # All sites but the last have a single class.


def clothes() -> Images:
    """Return Fashion-MNIST at half its resolution."""
    source = fashion_mnist()
    return Images(
        training=_downscaled(source.training, len(source.training[0])),
        held_out=_downscaled(source.held_out, TEST_IMAGES),
    )


def drawn(
    seed: int,
    *,
    split: Split,
    sizes: Sequence[int],
    source: Callable[[], Images] = mnist,
    foreign_odds: float = FOREIGN_ODDS,
) -> Sites:
    """Draw each site's images, with replacement. Sites own the classes in turn."""
    data = source()
    images, labels = data.training
    test_images, test_labels = data.held_out
    generator = torch.Generator().manual_seed(seed)
    last = len(sizes) - 1
    training = []
    tests = []
    for index, size in enumerate(sizes):
        odds = _odds(split, labels, index=index, last=last, foreign_odds=foreign_odds)
        rows = odds.multinomial(size, replacement=True, generator=generator)
        if split is Split.MINORITY and index == last:
            rows = rows[torch.arange(size) % MINORITY_IMAGES]
        view = partial(_view, split, index=index, last=last)
        training.append((view(images[rows]), labels[rows]))
        tests.append((view(test_images), test_labels))
    has_views = split in (Split.ROTATED, Split.INVERTED)
    return Sites(training=training, test=concatenate(tests) if has_views else data.held_out)


def by_class(seed: int, *, members: int, size: int = 960) -> Sites:
    """Give each site the first `clothes` of its own classes, whatever the seed."""
    data = clothes()
    images, labels = data.training
    masks = [labels % members == index for index in range(members)]
    training = [(images[mask][:size], labels[mask][:size]) for mask in masks]
    return Sites(training=training, test=data.held_out)


def niid_bench(seed: int, *, classes: int, members: int = 10) -> Sites:
    """Return all of Fashion-MNIST from 0 to 1, with a few classes per site, as in NIID-Bench."""
    source = fashion_mnist()
    images, labels = _pixels(source.training, len(source.training[0]), side=FULL_SIDE)
    parts = by_classes(labels.numpy(), members, seed, classes)
    test = _pixels(source.held_out, len(source.held_out[0]), side=FULL_SIDE)
    return Sites(training=[(images[rows], labels[rows]) for rows in parts], test=test)


def characters(seed: int, *, sizes: Sequence[int]) -> Sites:
    """Draw each site's samples from Tiny Shakespeare."""
    text, held_out = shakespeare()
    generator = torch.Generator().manual_seed(seed)
    windows = text.unfold(0, CONTEXT + 1, 1)
    parts = [windows[torch.randint(len(windows), (size,), generator=generator)] for size in sizes]
    parts.append(held_out.unfold(0, CONTEXT + 1, TEST_STRIDE))
    *training, test = [(part[:, :-1].long(), part[:, -1].long()) for part in parts]
    return Sites(training=training, test=test)


def passages(
    seed: int, *, members: int, size: int, context: int, alpha: float | None = None
) -> Sites:
    """Return passages of Tiny Shakespeare, whose targets are the next characters.

    The sites have `size` passages on average. With `alpha`, they prefer different plays.
    """
    text, held_out = shakespeare()
    windows = text.unfold(0, context + 1, 1)
    starts = np.random.default_rng(seed).integers(len(windows), size=members * size)
    sections = starts * TEXT_SECTIONS // len(windows)
    parts = [windows[starts[rows]] for rows in partition(sections, members, seed, alpha)]
    parts.append(held_out.unfold(0, context + 1, TEST_PASSAGE_STRIDE))
    *training, test = [(part[:, :-1].long(), part[:, 1:].long()) for part in parts]
    return Sites(training=training, test=test)


def divided_clothes(seed: int, *, members: int, size: int, alpha: float | None = None) -> Sites:
    """Divide `clothes` as a daemon's shard does, into sites of `size` images on average."""
    data = clothes()
    images, labels = data.training
    order = np.random.default_rng(seed).permutation(len(labels) - SPARE_IMAGES)
    chosen = order[: members * size]
    parts = [chosen[rows] for rows in partition(labels[chosen].numpy(), members, seed, alpha)]
    return Sites(training=[(images[rows], labels[rows]) for rows in parts], test=data.held_out)


def spare_clothes() -> Pairs:
    """Return the `clothes` on which no workload trains."""
    return _downscaled(_spare_images(), SPARE_IMAGES)


def unlabeled(seed: int, *, source: Callable[..., Sites], **arguments: object) -> Sites:
    """Return the sites of `source`, with each input as its own target."""
    sites = source(seed, **arguments)
    *training, test = [(inputs, inputs) for inputs, _ in [*sites.training, sites.test]]
    return Sites(training=training, test=test)


def skewed_images(seed: int, *, count: int = TRAINING_IMAGES, members: int = 4) -> Sites:
    """Return Fashion-MNIST at half its resolution, with Dirichlet class frequencies."""
    return _image_sites(_skewed(_downscaled(fashion_mnist().training, count), seed, members))


def with_validation(seed: int, *, source: Callable[[int], Sites]) -> Sites:
    """Return sites that validate on a part of what `source` gives them for training."""
    sites = source(seed)
    training = []
    validation = []
    for images, labels in sites.training:
        count = _validation_size(len(labels))
        training.append((images[count:], labels[count:]))
        validation.append((images[:count], labels[:count]))
    return Sites(training=training, validation=validation, test=sites.test)


def similar_images(seed: int) -> Sites:
    """Return the images and the sizes of `skewed_images`, dealt out at random."""
    return _shuffled(skewed_images(seed), seed)


def disjoint_classes(seed: int) -> Sites:
    """Return three members with classes of their own, and sizes of 1:4:16."""
    source = fashion_mnist()
    images, labels = _downscaled(source.training, DISJOINT_SOURCE_IMAGES)
    owners = _class_ranks(labels, seed) % len(DISJOINT_SIZES)
    training = [
        (images[owners == index][:size], labels[owners == index][:size])
        for index, size in enumerate(DISJOINT_SIZES)
    ]
    return _image_sites(training)


def one_odd_member(seed: int) -> Sites:
    """Return four members that share eight classes, and a fifth that has the other two."""
    source = fashion_mnist()
    images, labels = _downscaled(source.training, ODD_SOURCE_IMAGES)
    is_odd = _class_ranks(labels, seed) < ODD_CLASSES
    owners = torch.where(is_odd, ALIKE_SITES, torch.arange(len(labels)) % ALIKE_SITES)
    masks = [owners == index for index in range(ALIKE_SITES + 1)]
    return _image_sites([(images[mask], labels[mask]) for mask in masks])


def skewed_photos(seed: int) -> Sites:
    """Like `skewed_images`, but fewer and larger, and scaled for a model trained on ImageNet."""

    def photos(pairs: Pairs, count: int = PHOTO_COUNT) -> Pairs:
        images, labels = _pixels(pairs, count, side=PHOTO_SIDE)
        return (images - IMAGENET_MEAN) / IMAGENET_DEVIATION, labels

    source = fashion_mnist()
    training = _skewed(photos(source.training), seed)
    validation = _validation_like(training, photos(_spare_images(), SPARE_IMAGES))
    return Sites(training=training, validation=validation, test=photos(source.held_out))


def four_scanners(seed: int) -> Sites:
    """Return images whose masks mark clothes as 1, and shoes and bags as 2. Scanners differ."""
    generator = torch.Generator().manual_seed(seed)

    def scans(pairs: Pairs, sizes: Sequence[int] = SCAN_SIZES) -> list[Pairs]:
        images, labels = _pixels(pairs, sum(sizes), side=SCAN_SIDE)
        classes = 1 + torch.isin(labels, torch.tensor(SHOES_AND_BAGS)).long()
        masks = (images[:, 0] > FOREGROUND_MIN) * classes[:, None, None]
        result = []
        parts = zip(images.split(sizes), masks.split(sizes), SCANNERS, strict=True)
        for own_images, own_masks, (gain, offset, gamma, deviation) in parts:
            noise = deviation * torch.randn(own_images.shape, generator=generator)
            result.append((gain * own_images**gamma + offset + noise, own_masks))
        return result

    source = fashion_mnist()
    training = scans(source.training)
    test = concatenate(scans(source.held_out))
    validation = scans(_spare_images(), [_validation_size(size) for size in SCAN_SIZES])
    return Sites(training=training, validation=validation, test=test)


def skewed_reviews(seed: int) -> Sites:
    """Return the tokens of film reviews, of which the members have 81%, 19% and 10% positive."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(MINILM)
    generator = torch.Generator().manual_seed(seed)
    by_class = []
    for label, (kind, counts) in enumerate(REVIEW_COUNTS.items()):
        path = provided(f"text/rt-polarity.{kind}")
        lines = path.read_text("latin-1").rstrip().split("\n")
        encoded = tokenizer(lines, max_length=REVIEW_TOKENS, truncation=True, padding="max_length")
        sizes = [*counts, *map(_validation_size, counts[:-1])]
        chosen = torch.randperm(len(lines), generator=generator)[: sum(sizes)]
        parts = torch.tensor(encoded["input_ids"])[chosen].split(sizes)
        by_class.append([(tokens, torch.full((len(tokens),), label)) for tokens in parts])
    sets = [concatenate(classes) for classes in zip(*by_class, strict=True)]
    members = len(sets) // 2
    return Sites(training=sets[:members], validation=sets[members + 1 :], test=sets[members])


def rentals_by_season(seed: int) -> Sites:
    """Return windows of hourly bicycle rentals. Each member has one season, whatever the seed."""
    (inputs, targets), seasons = _rental_windows()
    is_test = torch.arange(len(targets)) // BLOCK_HOURS % BLOCKS_PER_TEST_BLOCK == 0
    training = []
    validation = []
    tests = []
    for season, size in enumerate(RENTAL_SIZES, start=1):
        rows = ((seasons == season) & ~is_test).nonzero()[:, 0]
        own = rows[-size:]
        earlier = rows[rows <= own[0] - WINDOW_HOURS - HORIZON_HOURS]  # They share no hour.
        spare = earlier[-_validation_size(size) :]
        held_out = ((seasons == season) & is_test).nonzero()[-size // 4 :, 0]
        training.append((inputs[own], targets[own]))
        validation.append((inputs[spare], targets[spare]))
        tests.append((inputs[held_out], targets[held_out]))
    return Sites(training=training, validation=validation, test=concatenate(tests))


def shuffled_rentals(seed: int) -> Sites:
    """Return the same windows, dealt out at random, so that the members' data are alike."""
    return _shuffled(rentals_by_season(seed), seed)


def _odds(split: Split, labels: Tensor, *, index: int, last: int, foreign_odds: float) -> Tensor:
    is_own = labels % (last + 1) == index
    if split is Split.SKEWED:
        return torch.where(is_own, 1.0, foreign_odds)
    if split in (Split.DISJOINT, Split.MINORITY):
        return is_own.float()
    if split is Split.EASY and index != last:
        return (labels == 1).float()
    return torch.ones(len(labels))


def _view(split: Split, images: Tensor, *, index: int, last: int) -> Tensor:
    if split is Split.ROTATED:
        return images.rot90(index, dims=(2, 3))
    return -images if split is Split.INVERTED and index == last else images


def _shuffled(sites: Sites, seed: int) -> Sites:
    def deal(data: list[Pairs]) -> list[Pairs]:
        inputs, targets = concatenate(data)
        order = torch.randperm(len(targets), generator=torch.Generator().manual_seed(seed))
        parts = order.split([len(own) for _, own in data])
        return [(inputs[part], targets[part]) for part in parts]

    return Sites(training=deal(sites.training), validation=deal(sites.validation), test=sites.test)


def _image_sites(training: list[Pairs]) -> Sites:
    return Sites(
        training=training,
        validation=_validation_like(training, spare_clothes()),
        test=_downscaled(fashion_mnist().held_out, TEST_IMAGES),
    )


def _spare_images() -> Pairs:
    images, labels = fashion_mnist().training
    return images[-SPARE_IMAGES:], labels[-SPARE_IMAGES:]


def _validation_like(training: list[Pairs], spare: Pairs) -> list[Pairs]:
    """Give each member spare images of its own, with the class frequencies of its training data."""
    images, labels = spare
    unused = [(labels == label).nonzero()[:, 0].tolist() for label in range(CLASSES)]
    validation = []
    for _, own in training:
        rows = [unused[label].pop() for label in own[: _validation_size(len(own))].tolist()]
        validation.append((images[rows], labels[rows]))
    return validation


def _validation_size(training_size: int) -> int:
    return round(VALIDATION_FRACTION * training_size)


def _skewed(pairs: Pairs, seed: int, members: int = 4) -> list[Pairs]:
    images, labels = pairs
    owners = _draw_owners(labels, members, np.random.default_rng(seed))
    return [(images[owners == index], labels[owners == index]) for index in range(members)]


def _downscaled(pairs: Pairs, count: int, *, side: int = IMAGE_SIDE) -> Pairs:
    images, labels = pairs
    return adaptive_avg_pool2d(images[:count], side), labels[:count]


def _pixels(pairs: Pairs, count: int, *, side: int) -> Pairs:
    """Like `_downscaled`, but from 0 to 1 instead of standardized."""
    images, labels = _downscaled(pairs, count, side=side)
    return (images * PIXEL_DEVIATION + PIXEL_MEAN).clamp(0, 1), labels


def _class_ranks(labels: Tensor, seed: int) -> Tensor:
    """Return each label's position in a random order of the classes."""
    return torch.from_numpy(np.random.default_rng(seed).permutation(CLASSES))[labels]


def _draw_owners(labels: Tensor, members: int, rng: np.random.Generator) -> Tensor:
    owners = torch.empty_like(labels)
    while True:
        for label in labels.unique():
            shares = rng.dirichlet([SKEW_ALPHA] * members) * np.resize(SIZE_RATIOS, members)
            rows = labels == label
            drawn = rng.choice(members, int(rows.sum()), p=shares / shares.sum())
            owners[rows] = torch.from_numpy(drawn)
        if owners.bincount(minlength=members).min() >= SITE_FRACTION_MIN * len(labels) / members:
            return owners


def _rental_windows() -> tuple[Pairs, Tensor]:
    """Return inputs of shape (windows, hours, features) with their targets, and their seasons."""
    with gzip.open(provided("tables/bike.csv.gz"), "rt") as file:
        rows = list(csv.DictReader(file))

    def column(name: str) -> Tensor:
        return torch.tensor([float(row[name]) for row in rows])

    angle = column("hr") * math.tau / 24
    rentals = column("cnt") / 200 - 1
    conditions = [column(name) for name in ("workingday", "temp", "hum")]
    hours = torch.stack([rentals, angle.sin(), angle.cos(), *conditions], dim=1)
    windows = hours.unfold(0, WINDOW_HOURS, 1).transpose(1, 2)[:-HORIZON_HOURS]
    first_target = WINDOW_HOURS + HORIZON_HOURS - 1
    return (windows, rentals[first_target:]), column("season")[first_target:]
