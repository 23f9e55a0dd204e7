"""`predict_images`: apply the result of `p2pnode train` to new images, without a node."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.recipes.supervised.modality import check_packages


@dataclass(frozen=True, slots=True)
class ImagePredictions:
    """The predictions for images.

    Attributes:
        files: The images.
        classes: The model's classes.
        predictions: Each image's most likely class.
        probabilities: For each image, the probability of each class.
        metrics: Such as "accuracy", over the images whose directory is named after a class.
        labeled: The number of those images.
        notices: Warnings, such as about files that were skipped.
    """

    files: list[Path]
    classes: tuple[str, ...]
    predictions: list[str]
    probabilities: list[list[float]]
    metrics: dict[str, float]
    labeled: int
    notices: list[str]


def predict_images(
    directory: str | os.PathLike[str], *images: str | os.PathLike[str]
) -> ImagePredictions:
    """Classify images with a model that `p2pnode train` wrote.

    The model's backbone is downloaded from the Hugging Face Hub, unless it is in the local cache.

    Args:
        directory: The model's directory.
        *images: Image files, or directories to search for images.

    Returns:
        The predictions. Show their `notices` to the user.

    Raises:
        ConfigError: The directory has no model for images, the extra `train` is not installed, the
            backbone is unavailable, or an image is missing or damaged.

    Example:
        ```python
        result = p2pnode.predict_images("leaves-model", "new/")
        print(dict(zip(result.files, result.predictions)))
        ```
    """
    check_packages("pandas", "PIL", "transformers")

    import numpy as np
    import torch

    from p2pnode.recipes.images.files import find_images
    from p2pnode.recipes.images.model import ImageDescription
    from p2pnode.recipes.supervised.result import read_result
    from p2pnode.tasks.metric_sums import Predictions, compute_metrics

    description, model = read_result(Path(directory), ImageDescription)
    notices: list[str] = []
    files = []
    indexes = []
    for path in map(Path, images):
        found = find_images(path, notices) if path.is_dir() else [path]
        root = path if path.is_dir() else path.parent
        files += found
        indexes += [_class_index(file, root, description.classes) for file in found]
    if not files:
        raise ConfigError(
            f"expected images or directories after {directory}",
            code=ErrorCode.INVALID_VALUE,
            subject="images",
        )
    features = torch.stack(list(description.backbone.load().encode(files)))
    with torch.no_grad():
        logits = model(description.standardize(features))

    targets = np.array(indexes)
    has_label = targets >= 0
    metrics = {}
    if has_label.any():
        compared = Predictions.of(logits.numpy()[has_label], targets[has_label])
        metrics = compute_metrics(compared.sums(min_count=1))
    return ImagePredictions(
        files=files,
        classes=description.classes,
        predictions=[description.classes[index] for index in logits.argmax(dim=1).tolist()],
        probabilities=logits.softmax(dim=1).tolist(),
        metrics=metrics,
        labeled=int(has_label.sum()),
        notices=notices,
    )


def _class_index(file: Path, root: Path, classes: tuple[str, ...]) -> int:
    """Return the class that a directory names, or -1. As in training, the first level decides."""
    from p2pnode.recipes.images.modality import class_name

    known = [name.lower() for name in classes]
    directories = (*file.relative_to(root).parent.parts, root.absolute().name)
    names = (class_name(directory).lower() for directory in directories)
    return next((known.index(name) for name in names if name in known), -1)
