"""Directories of images, with one subdirectory per class, as a modality of `p2pnode train`.

The swarm's classes are the union of the members' classes. A member publishes these sums over its
training images:

- "features" and "squares": the sum of their feature vectors, and of those vectors' squared norms;
- "count CLASS": the number of images in a class, if it is at least `COUNT_MIN`.
"""

from __future__ import annotations

import math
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
from p2pnode.loop.notices import notify, printable
from p2pnode.recipes.manifest import ModelKind
from p2pnode.recipes.model_files import ModelSource, locate_model
from p2pnode.recipes.supervised.image_backbone import DEFAULT_BACKBONE, BackboneSpec, load_backbone
from p2pnode.recipes.supervised.image_files import find_images, invalid_images, read_image
from p2pnode.recipes.supervised.image_model import ImageDescription
from p2pnode.recipes.supervised.modality import (
    VALIDATION_FRACTION,
    Description,
    Examples,
    LocalData,
    Modality,
)
from p2pnode.recipes.supervised.table_columns import (
    NAME_BYTES_MAX,
    index_of,
    invalid_description,
    is_name,
)
from p2pnode.recipes.supervised.table_files import quote_all
from p2pnode.recipes.supervised.table_schema import merge_spellings
from p2pnode.storage.durable import write_atomically
from p2pnode.tasks.metric_sums import CLASSES_MAX
from p2pnode.training.privacy.sums import COUNT_MIN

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

    backbone: str | None
    cache_directory: Path
    confirm: Callable[[ModelSource], None]

    def read(self, path: Path, schema: Mapping[str, Any] | None, *, seed: int) -> LocalImages:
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
                f"expected two classes with {COUNT_MIN} training images at one member, found "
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
        self._is_held_out = _hold_out(images, seed=seed)
        self._backbone = backbone
        self._cache = cache

    def schema(self) -> dict[str, Any]:
        return {"kind": ModelKind.IMAGES.value, "backbone": asdict(self._backbone)}

    def statistics(self) -> tuple[dict[str, float | list[float]], int]:
        features = self._features[~self._is_held_out].double()
        values: dict[str, float | list[float]] = {
            "features": features.sum(dim=0).tolist(),
            "squares": float(features.square().sum()),
        }
        for label, count in Counter(self._labels[~self._is_held_out.numpy()]).items():
            if count >= COUNT_MIN:
                values[f"{COUNT_PREFIX}{label}"] = float(count)
        return values, len(features)

    def check(self, description: Description) -> list[str]:
        assert isinstance(description, ImageDescription)
        if description.backbone != self._backbone:  # The user has accepted only the latter.
            raise invalid_description("it names two different backbones")
        classes = description.classes
        indexes = index_of(self._labels, classes)
        if (indexes < 0).any():
            image = self._images[int(indexes.argmin())]
            raise ConfigError(
                f"{image.path.parent}: unknown class {image.label!r}"
                f"{did_you_mean(image.label, classes)}; the swarm's classes are "
                f"{quote_all(list(classes))} (a class needs {COUNT_MIN} training images at one "
                "member when the swarm starts); rename or move this directory",
                code=ErrorCode.UNKNOWN_CLASS,
                subject=image.label,
            )
        absent = [name for index, name in enumerate(classes) if index not in indexes]
        return [f"only other members have images of {quote_all(absent)}"] if absent else []

    def tensors(self, description: Description) -> tuple[Examples, Examples]:
        assert isinstance(description, ImageDescription)
        inputs = description.standardize(self._features)
        targets = torch.tensor(index_of(self._labels, description.classes))
        is_held_out = self._is_held_out
        training = Examples(inputs[~is_held_out], targets[~is_held_out])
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
    if {name.lower() for name in classes} <= SPLIT_NAMES:
        raise invalid_images(
            directory,
            f"its subdirectories {quote_all(classes)} are splits, not classes; name the "
            "subdirectory to train on",
        )
    if len(classes) > CLASSES_MAX:
        problem = f"expected at most {CLASSES_MAX} subdirectories, found {len(classes):,}"
        raise invalid_images(directory, f"{problem}; each one is a class")
    notify(f"checking {len(labels):,} images in {printable(str(directory))}")
    images = _distinct_images(labels, notices)
    if len(images) < IMAGES_MIN:
        problem = f"training needs at least {IMAGES_MIN} different images, found {len(images)}"
        raise invalid_images(directory, problem)
    return images


def _label_of(path: Path, directory: Path) -> str:
    if path.parent == directory:
        remedy = "move each image into a subdirectory that is named after its class"
        raise invalid_images(path, f"this image has no class; {remedy}")
    name = path.relative_to(directory).parts[0]
    if not is_name(class_name(name)):
        problem = f"{name!r} is longer than {NAME_BYTES_MAX} bytes or has invisible characters"
        raise invalid_images(directory, f"{problem}; rename this subdirectory")
    return class_name(name)


def _distinct_images(labels: Mapping[Path, str], notices: list[str]) -> list[LabeledImage]:
    """Decode all images, and drop copies, which could be both trained on and held out."""
    images: dict[str, LabeledImage] = {}
    copies = []
    for path, label in labels.items():
        pixels = read_image(path)
        digest = sha256(repr(pixels.shape).encode() + pixels.tobytes()).hexdigest()
        first = images.setdefault(digest, LabeledImage(path, label, digest))
        if first.path != path:
            copies.append(f"{path} equals {first.path}")
    if copies:
        notices.append(
            f"left out {len(copies):,} of {len(labels):,} images as copies (first: {copies[0]})"
        )
    return list(images.values())


def _hold_out(images: Sequence[LabeledImage], *, seed: int) -> Tensor:
    """Return a mask of the validation images. Adding images moves few others between the sets."""
    ranks = [sha256(f"{seed} {image.digest}".encode()).digest() for image in images]
    counts = Counter(image.label for image in images)
    quotas = {label: round(VALIDATION_FRACTION * count) for label, count in counts.items()}
    is_held_out = torch.zeros(len(images), dtype=torch.bool)
    for index in sorted(range(len(images)), key=ranks.__getitem__):
        label = images[index].label
        is_held_out[index] = quotas[label] > 0
        quotas[label] -= 1
    return is_held_out
