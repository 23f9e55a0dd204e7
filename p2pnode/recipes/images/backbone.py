"""The frozen, pretrained model that turns an image into a feature vector.

A peer may have named the model. Only the architectures in `MODEL_TYPES` are loaded, from checked
files, and a digest ensures that all members compute the same features.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from hashlib import file_digest, sha256
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate

from p2pnode.errors import ConfigError, first_line
from p2pnode.notices import notify, printable
from p2pnode.recipes.images.files import read_image
from p2pnode.recipes.model_files import ModelSource, checked_directory, locate_model, unusable_model
from p2pnode.recipes.tables.columns import invalid_description

DEFAULT_BACKBONE = "facebook/dinov2-small"  # Trained for frozen use (Oquab et al. 2023).
# The architectures whose ONNX export is tested, with the arguments that load them.
MODEL_TYPES: dict[str, dict[str, Any]] = {
    "dinov2": {},
    "resnet": {},
    "vit": {"add_pooling_layer": False},
}
IMAGE_SIZE = 224  # Pixels per side.
FEATURES_MAX = 4096
PARAMETERS_MAX = 500_000_000  # An ONNX file holds at most 2 GiB.
BATCH_SIZE = 8
PROGRESS_INTERVAL_S = 15.0


@dataclass(frozen=True, slots=True)
class BackboneSpec:
    """Identifies a backbone.

    Attributes:
        name: Its name on the Hugging Face Hub, or its directory.
        commit: The commit on the Hub, or None for a directory.
        digest: The SHA-256 of its weights and settings, in hexadecimal.
        features: The length of its feature vectors.
    """

    name: str
    commit: str | None
    digest: str
    features: int

    @classmethod
    def parse(cls, value: object) -> BackboneSpec:
        """Validate a peer's mapping of the attributes. Raises ConfigError."""
        match value:
            case {
                "name": str(name),
                "commit": str() | None as commit,
                "digest": str(digest),
                "features": int(features),
            } if re.fullmatch("[0-9a-f]{64}", digest) and 0 < features <= FEATURES_MAX:
                return cls(name, commit, digest, features)
        raise invalid_description("its backbone is malformed")

    def load(self) -> Backbone:
        """Return the backbone, and download it if necessary.

        Raises:
            ConfigError: It is unavailable or unsafe, or its files have another digest.
        """
        backbone = load_backbone(self.name, self.commit)
        if (backbone.spec.digest, backbone.spec.features) != (self.digest, self.features):
            raise unusable_model(self.name, "its files differ from those of the swarm's creator")
        return backbone


class Backbone(nn.Module):
    """Maps RGB values from 0 to 255, of shape (images, 3, 224, 224), to (images, features).

    Args:
        source: Where the model came from.
        directory: The model's checked files.
    """

    pixel_mean: Tensor
    pixel_deviation: Tensor

    def __init__(self, source: ModelSource, directory: Path) -> None:
        super().__init__()
        self.encoder = _load_encoder(source, directory)
        settings = json.loads((directory / "preprocessor_config.json").read_bytes())
        for name, key in (("pixel_mean", "image_mean"), ("pixel_deviation", "image_std")):
            self.register_buffer(name, 255 * torch.tensor(settings[key]).view(3, 1, 1))
        self.eval().requires_grad_(False)
        features = self(torch.zeros(1, 3, IMAGE_SIZE, IMAGE_SIZE)).shape[1]
        if features > FEATURES_MAX or self.encoder.num_parameters() > PARAMETERS_MAX:
            limits = f"{PARAMETERS_MAX:,} parameters or {FEATURES_MAX:,} features"
            raise unusable_model(source.name, f"it has more than {limits}")
        self.spec = BackboneSpec(source.name, source.commit, _digest(directory), features)

    def forward(self, pixels: Tensor) -> Tensor:
        normalized = (pixels - self.pixel_mean) / self.pixel_deviation
        states: Tensor = self.encoder(normalized).last_hidden_state
        is_convolutional = states.ndim == 4
        return states.mean(dim=(2, 3)) if is_convolutional else states[:, 0]

    def encode(self, paths: Sequence[Path]) -> Iterator[Tensor]:
        """Yield each image's features on the CPU, and report progress. Uses a GPU if there is one.

        Raises:
            ConfigError: An image is damaged, or its features are not finite.
        """
        device = "cuda" if torch.cuda.is_available() else "cpu"
        self.to(device)
        started = time.monotonic()
        reported = started
        for done in range(0, len(paths), BATCH_SIZE):
            if done and time.monotonic() - reported > PROGRESS_INTERVAL_S:
                reported = time.monotonic()
                left_s = (reported - started) * (len(paths) / done - 1)
                notify(f"encoded {done:,} of {len(paths):,} images; about {left_s:,.0f} s left")
            pixels = torch.cat([_resized(path) for path in paths[done : done + BATCH_SIZE]])
            features = self(pixels.to(device)).cpu()
            if not features.isfinite().all():
                raise unusable_model(self.spec.name, "its outputs are not finite")
            yield from (row.clone() for row in features)


@lru_cache(maxsize=1)
def load_backbone(name: str, commit: str | None) -> Backbone:
    """Return a backbone, and download it if necessary.

    Raises:
        ConfigError: The model is unavailable or unsafe, or has an unsupported architecture.
    """
    source = locate_model(name, commit)
    if source.download_bytes:
        notify(f"downloading {printable(name)} ({source.download_bytes / 1e6:,.0f} MB)")
    try:
        with checked_directory(source) as directory:
            return Backbone(source, directory)
    except ConfigError:
        raise
    except Exception as error:  # Malformed files make the libraries raise errors of any type.
        raise unusable_model(source.name, first_line(error)) from None


def _load_encoder(source: ModelSource, directory: Path) -> Any:
    from transformers import AutoModel
    from transformers.utils import logging

    model_type = json.loads((directory / "config.json").read_bytes()).get("model_type")
    if model_type not in MODEL_TYPES:
        reason = f"its type is {model_type!r}, and not one of {', '.join(MODEL_TYPES)}"
        raise unusable_model(source.name, reason)
    logging.disable_progress_bar()
    verbosity = logging.get_verbosity()
    logging.set_verbosity_error()  # It would warn that the pretrained classifier is unused.
    try:
        encoder, report = AutoModel.from_pretrained(
            directory,
            use_safetensors=True,
            trust_remote_code=False,
            output_loading_info=True,
            **MODEL_TYPES[model_type],
        )
    finally:
        logging.set_verbosity(verbosity)
    if missing := report["missing_keys"]:  # Each member would initialize them differently.
        raise unusable_model(source.name, f"its weights lack {min(missing)}")
    return encoder.float()


def _digest(directory: Path) -> str:
    digest = sha256()
    for path in sorted(directory.iterdir()):
        with path.open("rb") as file:
            digest.update(file_digest(file, "sha256").digest())
    return digest.hexdigest()


def _resized(path: Path) -> Tensor:
    """Scale the whole image to a square. A crop could cut off what decides its class."""
    pixels = torch.from_numpy(read_image(path)).permute(2, 0, 1).unsqueeze(0).float()
    return interpolate(pixels, (IMAGE_SIZE, IMAGE_SIZE), mode="bilinear", antialias=True)
