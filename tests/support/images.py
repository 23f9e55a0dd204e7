"""Small directories of images, and tiny backbones with random weights."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageColor


def write_colors(directory: Path, *colors: str, count: int = 10) -> Path:
    """Write noisy images of various sizes, with one class per color. Return `directory`."""
    generator = np.random.default_rng(list(directory.name.encode()))
    for color in colors:
        (directory / color).mkdir(parents=True)
        for number in range(count):
            shape = (*generator.integers(20, 400, size=2), 3)
            pixels = generator.normal(ImageColor.getrgb(color), 60, shape).clip(0, 255)
            Image.fromarray(pixels.astype(np.uint8)).save(directory / color / f"{number}.png")
    return directory


def write_backbone(directory: Path, model_type: str = "resnet", seed: int = 0) -> str:
    """Write a backbone, and return its name."""
    from transformers import AutoConfig, AutoModel

    sizes: dict[str, object] = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    if model_type == "resnet":
        sizes = {"embedding_size": 8, "hidden_sizes": [16], "depths": [1]}
    torch.manual_seed(seed)
    AutoModel.from_config(AutoConfig.for_model(model_type, **sizes)).save_pretrained(directory)
    settings = {"image_mean": [0.5, 0.4, 0.3], "image_std": [0.2, 0.3, 0.4]}
    (directory / "preprocessor_config.json").write_text(json.dumps(settings))
    return str(directory)
