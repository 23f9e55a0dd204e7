"""Directories of images, with one subdirectory per class, as a modality of `p2pnode train`.

The swarm's classes are the union of the members' classes. A member publishes these statistics over
its images:

- "features" and "squares": the sum of their feature vectors, and of those vectors' squared norms;
- "count CLASS": the number of images in a class, if it is at least `COUNT_MIN`.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from p2pnode.errors import ConfigError, ErrorCode, did_you_mean
from p2pnode.learning.privacy.statistics import COUNT_MIN
from p2pnode.notices import notify, printable
from p2pnode.recipes.holdout import hash_ranks
from p2pnode.recipes.images.backbone import DEFAULT_BACKBONE, BackboneSpec, load_backbone
from p2pnode.recipes.images.files import (
    HIDDEN_PREFIXES,
    find_images,
    invalid_images,
    read_image,
)
from p2pnode.recipes.images.model import ImageDescription
from p2pnode.recipes.manifest import ModelKind
from p2pnode.recipes.model_files import ModelSource, locate_model
from p2pnode.recipes.supervised.modality import (
    VALIDATION_FRACTION,
    Description,
    Examples,
    LocalData,
    Modality,
)
from p2pnode.recipes.tables.columns import (
    NAME_BYTES_MAX,
    index_of,
    invalid_description,
    is_name,
)
from p2pnode.recipes.tables.files import quote_all
from p2pnode.recipes.tables.schema import merge_spellings
from p2pnode.storage.durable import write_atomically
from p2pnode.tasks.metric_sums import CLASSES_MAX

IMAGES_MIN = 10
COUNT_PREFIX = "count "
SPLIT_NAMES = frozenset({"train", "training", "val", "valid", "validation", "test", "testing"})


@dataclass(frozen=True, slots=True)
class LabeledImage:
    """An image file, with its class and the SHA-256 of its pixels."""

    path: Path
    label: str
    digest: str


@dataclass(frozen=True)
class Images(Modality):
    """Directories of images.

    Attributes:
        backbone: The creator's choice of a pretrained model, or None for `DEFAULT_BACKBONE`.
        cache_directory: Where the features are kept between runs.
        confirm: Raises `ConfigError` unless the user accepts a backbone that a peer chose.
    """

    kind: ClassVar[ModelKind] = ModelKind.IMAGES
    statistics_legend: ClassVar[str] = (
        "'features' is the sum of the images' feature vectors, and 'squares' of their squared "
        "norms; 'count CLASS' is the number of images in that class"
    )

    backbone: str | None
    cache_directory: Path
    confirm: Callable[[ModelSource], None]

    def read(self, path: Path, schema: Mapping[str, Any] | None, *, seed: int = 0) -> LocalImages:
        notices: list[str] = []
        images = _read_directory(path, notices)
        if schema is None:
            source = locate_model(self.backbone or DEFAULT_BACKBONE, None)
            spec = load_backbone(source.name, source.commit).spec
        else:
            spec = BackboneSpec.parse(schema.get("backbone"))
        tag = sha256(repr(spec).encode()).hexdigest()[:16]
        cache = self.cache_directory / f"features-{tag}.safetensors"
        if schema is not None and not cache.exists() and not _is_default(spec):
            self.confirm(locate_model(spec.name, spec.commit))
        return LocalImages(images, spec, cache=cache, notices=notices, seed=seed)

    def describe(
        self, schema: Mapping[str, Any], totals: Mapping[str, Tensor], count: int
    ) -> ImageDescription:
        counts = {
            name.removeprefix(COUNT_PREFIX): float(total.sum())
            for name, total in totals.items()
            if name.startswith(COUNT_PREFIX)
        }
        classes = [name for name in merge_spellings(counts) if is_name(name)]
        if len(classes) < 2:
            raise ConfigError(
                f"expected two classes with {COUNT_MIN} images at one member, found "
                f"{quote_all(classes) or 'none'}; add images, or wait for others with --members",
                code=ErrorCode.TOO_FEW_CLASSES,
            )
        mean = totals["features"] / count
        variance = float(totals["squares"] / count - mean.square().sum()) / len(mean)
        return self.parse(
            {
                **schema,
                "classes": sorted(classes[:CLASSES_MAX]),
                "mean": [float(f"{value:.5g}") for value in mean.tolist()],
                "deviation": math.sqrt(variance) if variance > 0 else 1.0,
            }
        )

    def parse(self, description: object) -> ImageDescription:
        return ImageDescription.parse(description)


class LocalImages(LocalData):
    """One member's images. Create it with `Images.read`."""

    def __init__(
        self,
        images: Sequence[LabeledImage],
        backbone: BackboneSpec,
        *,
        cache: Path,
        notices: list[str],
        seed: int,
    ) -> None:
        self.notices = notices
        self._images = images
        self._labels = np.array([image.label for image in images], dtype=object)
        ranks = hash_ranks([image.digest for image in images], seed=seed)
        self._is_held_out = torch.tensor(ranks) < VALIDATION_FRACTION
        self._backbone = backbone
        self._cache = cache

    def schema(self) -> dict[str, Any]:
        return {"kind": ModelKind.IMAGES.value, "backbone": asdict(self._backbone)}

    def statistics(self) -> tuple[dict[str, float | list[float]], int]:
        features = self._features.double()
        values: dict[str, float | list[float]] = {
            "features": features.sum(dim=0).tolist(),
            "squares": float(features.square().sum()),
        }
        for label, count in Counter(self._labels).items():
            if count >= COUNT_MIN:
                values[f"{COUNT_PREFIX}{label}"] = float(count)
        return values, len(features)

    def check(self, description: Description) -> list[str]:
        assert isinstance(description, ImageDescription)
        if description.backbone != self._backbone:  # The user has accepted only the latter.
            raise invalid_description("it names two different backbones")
        classes = description.classes
        indexes = index_of(self._labels, classes)
        unknown = Counter(self._labels[indexes < 0])
        # The swarm never learned of a rare class. Refusing it would lock out even the creator.
        for label, count in unknown.items():
            if count >= COUNT_MIN or (indexes >= 0).sum() < IMAGES_MIN:
                raise ConfigError(
                    f"unknown class {label!r}{did_you_mean(label, classes)}, expected one of "
                    f"{quote_all(list(classes))}; rename or move this subdirectory",
                    code=ErrorCode.UNKNOWN_CLASS,
                    subject=label,
                )
        notices = []
        if unknown:
            notices.append(
                f"left out {unknown.total():,} images of {quote_all(list(unknown))}, which the "
                "model will never predict: no member had enough of them when training started"
            )
        if absent := [name for index, name in enumerate(classes) if index not in indexes]:
            notices.append(f"only other members have images of {quote_all(absent)}")
        return notices

    def tensors(self, description: Description) -> tuple[Examples, Examples]:
        assert isinstance(description, ImageDescription)
        inputs = description.standardize(self._features)
        targets = torch.tensor(index_of(self._labels, description.classes))
        is_known = targets >= 0
        is_trained = is_known & ~self._is_held_out
        is_held_out = is_known & self._is_held_out
        training = Examples(inputs[is_trained], targets[is_trained])
        return training, Examples(inputs[is_held_out], targets[is_held_out])

    @cached_property
    def _features(self) -> Tensor:
        """The backbone's outputs. The cache keeps them, even if encoding is interrupted."""
        backbone = self._backbone.load()
        try:
            known = load(self._cache.read_bytes())
        except (OSError, SafetensorError):
            known = {}
        if new := {image.digest: image.path for image in self._images if image.digest not in known}:
            notify(f"encoding {len(new):,} images with {printable(self._backbone.name)}")
            try:
                known.update(zip(new, backbone.encode(list(new.values())), strict=True))
            finally:
                self._write_cache(known)
        return torch.stack([known[image.digest] for image in self._images])

    def _write_cache(self, features: Mapping[str, Tensor]) -> None:
        current = features.keys() & {image.digest for image in self._images}
        try:
            self._cache.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_atomically(self._cache, save({digest: features[digest] for digest in current}))
        except OSError as error:
            notify(f"cannot write {self._cache} ({error.strerror}); the next run encodes again")


def class_name(directory_name: str) -> str:
    """Return the class that a directory stands for. macOS stores accents in another form."""
    return unicodedata.normalize("NFC", directory_name).strip()


def _is_default(spec: BackboneSpec) -> bool:
    """Anyone can add a commit to a model through a pull request, so the name is not enough."""
    return spec.name == DEFAULT_BACKBONE and spec.commit == locate_model(spec.name, None).commit


def _read_directory(directory: Path, notices: list[str]) -> list[LabeledImage]:
    labels = {path: _label_of(path, directory) for path in find_images(directory, notices)}
    classes = sorted(set(labels.values()))
    nested = {label: path for path, label in labels.items() if path.parent.parent != directory}
    split_words = SPLIT_NAMES.intersection(re.findall("[a-z]+", " ".join(nested).lower()))
    if len(split_words) > 1 or {name.lower() for name in classes} <= SPLIT_NAMES:
        raise invalid_images(
            directory,
            f"its subdirectories {quote_all(classes)} are splits, not classes; name the "
            "subdirectory to train on",
        )
    if len(classes) > CLASSES_MAX:
        problem = f"expected at most {CLASSES_MAX} subdirectories, found {len(classes):,}"
        raise invalid_images(directory, f"{problem}; each one is a class")
    if nested:
        label, path = min(nested.items())
        notices.append(
            f"only the first level of subdirectories names classes, so {path} has the class "
            f"{label!r}; if that is wrong, name the directory that directly contains the classes"
        )
    notify(f"checking {len(labels):,} images of {quote_all(classes)}")
    images = _distinct_images(_decode_all(labels), notices)
    if len(images) < IMAGES_MIN:
        problem = f"training needs at least {IMAGES_MIN} different images, found {len(images)}"
        raise invalid_images(directory, problem)
    if rare := _rare_classes(directory, images):
        notices.append(
            f"found fewer than {COUNT_MIN} usable images of {quote_all(rare)}; a class is "
            "learned only if one member has that many when training starts"
        )
    return images


def _rare_classes(directory: Path, images: Sequence[LabeledImage]) -> list[str]:
    counts = Counter(image.label for image in images)
    names = [
        class_name(path.name)
        for path in sorted(directory.iterdir())
        if path.is_dir() and not path.name.startswith(HIDDEN_PREFIXES)
    ]
    return [name for name in names if counts[name] < COUNT_MIN]


def _label_of(path: Path, directory: Path) -> str:
    if path.parent == directory:
        remedy = "move each image into a subdirectory that is named after its class"
        raise invalid_images(path, f"this image has no class; {remedy}")
    name = path.relative_to(directory).parts[0]
    if not is_name(class_name(name)):
        problem = f"{name!r} is longer than {NAME_BYTES_MAX} bytes or has invisible characters"
        raise invalid_images(directory, f"{problem}; rename this subdirectory")
    return class_name(name)


def _decode_all(labels: Mapping[Path, str]) -> list[LabeledImage]:
    """Report all damaged images in one run, because decoding can take minutes."""
    images = []
    first_error: ConfigError | None = None
    for path, label in labels.items():
        try:
            pixels = read_image(path)
        except ConfigError as error:
            if first_error:
                notify(printable(str(error)))
            first_error = first_error or error
            continue
        digest = sha256(repr(pixels.shape).encode() + pixels.tobytes()).hexdigest()
        images.append(LabeledImage(path, label, digest))
    if first_error:
        raise first_error
    return images


def _distinct_images(images: Sequence[LabeledImage], notices: list[str]) -> list[LabeledImage]:
    """Drop copies, which could be both trained on and held out, and images with two classes."""
    distinct: dict[str, LabeledImage] = {}
    conflicts = {}
    copies = []
    for image in images:
        first = distinct.setdefault(image.digest, image)
        pair = f"{image.path} equals {first.path}"
        if first.label.lower() != image.label.lower():
            conflicts[image.digest] = pair
        elif first is not image:
            copies.append(pair)
    for reason, pairs in (("as copies", copies), ("for having two classes", [*conflicts.values()])):
        if pairs:
            notices.append(
                f"left out {len(pairs):,} of {len(images):,} images {reason} (first: {pairs[0]})"
            )
    return [image for image in distinct.values() if image.digest not in conflicts]
