"""The data, optimizers and scores of the rows of quality. All data stay on the device."""

import importlib.util
import random
import statistics
from pathlib import Path

import torch
from torch import Tensor, nn

from benchmarks.common.data import Pairs, concatenate, fashion_mnist, small_digits
from benchmarks.gpu.models import compute_loss
from benchmarks.gpu.rows import QualityRow

# p2pnode depends on these, so every installation has them. Their text varies with their versions.
PACKAGES = ("torch", "sympy", "numpy", "networkx")
FILE_BYTES_MAX = 60_000  # Longer files are mostly generated tables.
HELD_OUT_EVERY = 20  # Files. The smallest package has only about 5 MB.
EVALUATION_BATCHES = 16  # For each package.
EVALUATION_IMAGES = 1000  # In one batch.
OWN_CLASS_SHARE = 0.95  # Of a class's samples go to its member, and the rest to random members.


class SourceCode:
    """Predicts the next byte of Python source. Each member has one package, or all if IID."""

    metric = "loss"
    gradient_norm_max = 1.0

    def __init__(self, row: QualityRow, *, context: int, device: torch.device) -> None:
        self._row = row
        self._offsets = torch.arange(context + 1, device=device)
        texts = [read_source(package) for package in PACKAGES[: row.members]]
        self._training = [training.to(device) for training, _ in texts]
        self._held_out = [held_out.to(device) for _, held_out in texts]

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(
            model.parameters(), lr=self._row.rate, betas=(0.9, 0.95), weight_decay=0.1, fused=True
        )

    def batch(self, member: int, generator: torch.Generator) -> Pairs:
        texts = self._training if self._row.is_iid else [self._training[member]]
        size = self._row.batch // len(texts)
        parts = []
        for text in texts:
            end = len(text) - len(self._offsets)
            starts = torch.randint(end, (size,), generator=generator, device=text.device)
            parts.append(self._windows(text, starts))
        return concatenate(parts)

    @torch.no_grad()
    def score(self, model: nn.Module) -> float:
        """Return the held-out loss in nats per byte. All packages count equally."""
        count = EVALUATION_BATCHES * self._row.batch
        losses = []
        for text in self._held_out:
            stride = (len(text) - len(self._offsets)) // count
            starts = stride * torch.arange(count, device=text.device)
            for part in starts.split(self._row.batch):
                losses.append(compute_loss(model, *self._windows(text, part)).item())
        return statistics.fmean(losses)

    def _windows(self, text: Tensor, starts: Tensor) -> Pairs:
        tokens = text[starts[:, None] + self._offsets].long()
        return tokens[:, :-1], tokens[:, 1:]


class SkewedImages:
    """Classifies images. Unless the row is IID, a member has nearly all of every nth class."""

    metric = "accuracy"
    gradient_norm_max = 5.0

    def __init__(self, row: QualityRow, *, device: torch.device) -> None:
        self._row = row
        data = small_digits() if row.data == "digits" else fashion_mnist()
        images, labels = data.training
        generator = torch.Generator().manual_seed(0)
        owners = torch.randint(row.members, labels.shape, generator=generator)
        if not row.is_iid:
            is_own = torch.rand(labels.shape, generator=generator) < OWN_CLASS_SHARE
            owners = torch.where(is_own, labels % row.members, owners)
        self._parts = [
            (images[owners == member].to(device), labels[owners == member].to(device))
            for member in range(row.members)
        ]
        self._held_out = [tensor.to(device) for tensor in data.held_out]

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(
            model.parameters(), lr=self._row.rate, momentum=0.9, weight_decay=5e-4
        )

    def batch(self, member: int, generator: torch.Generator) -> Pairs:
        images, labels = self._parts[member]
        shape = (self._row.batch,)
        chosen = torch.randint(len(labels), shape, generator=generator, device=labels.device)
        return images[chosen], labels[chosen]

    @torch.no_grad()
    def score(self, model: nn.Module) -> float:
        """Return the held-out accuracy in percent."""
        images, labels = self._held_out
        logits = torch.cat([model(part) for part in images.split(EVALUATION_IMAGES)])
        return 100 * (logits.argmax(dim=1) == labels).float().mean().item()


Problem = SourceCode | SkewedImages


def read_source(package: str) -> tuple[Tensor, Tensor]:
    """Return the bytes of an installed package's training files, and of its held-out files."""
    spec = importlib.util.find_spec(package)
    assert spec is not None, package
    assert spec.origin is not None, package
    files = sorted(Path(spec.origin).parent.rglob("*.py"))
    random.Random(0).shuffle(files)
    training = bytearray()
    held_out = bytearray()
    for number, file in enumerate(files):
        text = training if number % HELD_OUT_EVERY else held_out
        text.extend(file.read_bytes()[:FILE_BYTES_MAX])
    return (
        torch.frombuffer(training, dtype=torch.uint8),
        torch.frombuffer(held_out, dtype=torch.uint8),
    )
