"""Write sample data for distillation.py and prototypes.py, from Fashion-MNIST.

    python examples/loops/sample_data.py sample

Three members get disjoint parts of the data.
"""

import sys
from pathlib import Path

import numpy as np
from PIL import Image

from p2pnode import Shard
from p2pnode.tasks.images import read_idx

SEED = 1
MEMBERS = ("ann", "bob", "eve")
CLASSES = ("top", "pants", "sweater", "dress", "coat", "sandal", "shirt", "sneaker", "bag", "boot")
LABELED = 4500  # Of all members together.
UNLABELED = 2000  # Of each member.
DIRICHLET_ALPHA = 0.3
LABELED_PER_CLASS = 5
NEW_PER_CLASS = 8  # Of each member.


def read_shuffled(part: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the images and labels of `train` or `t10k`."""
    images = read_idx(f"fashion-mnist/{part}-images-idx3-ubyte.gz", dimensions=3)
    labels = read_idx(f"fashion-mnist/{part}-labels-idx1-ubyte.gz", dimensions=1)
    order = np.random.default_rng(SEED).permutation(len(labels))
    return images[order], labels[order]


def write_arrays(directory: Path) -> None:
    """Write `NAME.npz`, with skewed labels, and unlabeled images of all classes."""
    directory.mkdir(parents=True, exist_ok=True)
    images, labels = read_shuffled("train")
    test_images, test_labels = read_shuffled("t10k")
    for index, name in enumerate(MEMBERS):
        shard = Shard(index=index, count=len(MEMBERS), seed=SEED, alpha=DIRICHLET_ALPHA)
        labeled = shard.split(labels[:LABELED])
        unlabeled = LABELED + index * UNLABELED + np.arange(UNLABELED)
        np.savez(
            directory / f"{name}.npz",
            images=images[labeled],
            labels=labels[labeled],
            unlabeled=images[unlabeled],
            test_images=test_images,
            test_labels=test_labels,
        )


def write_images(directory: Path) -> None:
    """Write `NAME/labeled`, with three or four classes, and `NAME/new`, with all ten."""
    images, labels = read_shuffled("train")
    test_images, test_labels = read_shuffled("t10k")
    owners = np.random.default_rng(SEED).permutation(len(CLASSES)) % len(MEMBERS)
    for label, class_name in enumerate(CLASSES):
        labeled = images[labels == label][:LABELED_PER_CLASS]
        _save(labeled, directory / MEMBERS[owners[label]] / "labeled" / class_name)
        for index, name in enumerate(MEMBERS):
            new = test_images[test_labels == label][index :: len(MEMBERS)]
            _save(new[:NEW_PER_CLASS], directory / name / "new" / class_name)


def _save(images: np.ndarray, directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for number, image in enumerate(images):
        Image.fromarray(image).save(directory / f"{number}.png")


if __name__ == "__main__":
    write_arrays(Path(sys.argv[1]))
    write_images(Path(sys.argv[1]))
