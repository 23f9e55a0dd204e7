"""Learn each other's classes from a few images each, without training.

    pip install transformers pillow
    python examples/loops/prototypes.py ann/labeled ann/new --members 2  # prints an invitation
    P2PNODE_JOIN=... python examples/loops/prototypes.py bob/labeled bob/new

Members publish the sum of each class's embeddings, and an image gets the class with the nearest
mean (Federated Reconnaissance: Hendryx et al. 2021, arXiv 2109.00150). The first member fixes the
totals once all have arrived, and serves them until Ctrl-C. sample_data.py writes images to try.

Every member can read your class names and sums, which reveal what your images look like. Accuracy
on your own classes may drop, because there are more classes to confuse them with.
"""

import argparse
import csv
import time
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor
from torch.nn.functional import normalize
from transformers import AutoModel

import p2pnode

ENCODER = "facebook/dinov2-small"
MEAN = torch.tensor([0.485, 0.456, 0.406])  # Statistics of the encoder's training images.
STD = torch.tensor([0.229, 0.224, 0.225])
SUFFIXES = (".jpg", ".jpeg", ".png")

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("labeled", type=Path, help="has a subdirectory of 5 or more images per class")
parser.add_argument("new", type=Path, help="has the images to classify, and gets predictions.csv")
parser.add_argument("--members", type=int, default=2, help="start when this many have joined")
parser.add_argument("--size", type=int, default=224, help="in pixels; a multiple of 14")
args = parser.parse_args()


def find_images(directory: Path, pattern: str) -> list[Path]:
    paths = sorted(path for path in directory.glob(pattern) if path.suffix.lower() in SUFFIXES)
    if not paths:
        parser.error(f"expected JPEG or PNG images in {directory / pattern}")
    return paths


@torch.no_grad()
def embed(path: Path) -> Tensor:
    with Image.open(path) as image:
        square = ImageOps.fit(ImageOps.exif_transpose(image).convert("RGB"), (args.size, args.size))
    pixels = (torch.from_numpy(np.array(square)) / 255 - MEAN) / STD
    return normalize(encoder(pixels.permute(2, 0, 1).unsqueeze(0)).pooler_output)[0]


def classify(embeddings: Tensor, sums: dict[str, Tensor]) -> list[str]:
    """Return the nearest classes by cosine similarity, which is equal for a sum and its mean."""
    names = sorted(sums)
    prototypes = normalize(torch.stack([sums[name].float() for name in names]))
    return [names[index] for index in (embeddings @ prototypes.T).argmax(dim=1)]


labeled = find_images(args.labeled, "*/*")
new = find_images(args.new, "**/*")
encoder = AutoModel.from_pretrained(ENCODER)
sums: dict[str, Tensor] = {}
counts: dict[str, int] = {}
for path in labeled:
    name = path.parent.name
    sums[name] = sums.get(name, 0) + embed(path)
    counts[name] = counts.get(name, 0) + 1
embeddings = torch.stack([embed(path) for path in new])
alone = classify(embeddings, sums)

metadata = {"encoder": ENCODER, "size": args.size}
shared = p2pnode.shared_statistics(
    sums,
    count=len(labeled),
    counts=counts,
    swarm="prototypes",
    members=args.members,
    metadata=metadata,
)
totals = sums | shared.totals  # Keeps local classes that are too small to publish.

# The first member's `join` hands out the totals, and refuses a member with another encoder or size.
# Nothing is trained, so any model will do.
placeholder = torch.nn.Linear(1, 1)
with (
    p2pnode.join(placeholder, "prototypes", metadata=shared.metadata | metadata),
    suppress(KeyboardInterrupt),
):
    with (args.new / "predictions.csv").open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["image", "alone", "together"])
        writer.writerows(zip(new, alone, classify(embeddings, totals), strict=True))
    print(f"members: {shared.members}, classes: {len(totals)}", flush=True)
    while True:
        time.sleep(60)
