"""Tasks `fashion-mnist` and `mnist`: 28 x 28 gray pixels, ten classes, with small multilayer
perceptrons.

Owns their files, splits, normalisation and training recipes. Arrays are read once a process and
shared by all tasks made in it, so a simulation of many nodes holds the data once.

Files are looked for in the directory named by `P2PNODE_DATA`, then in a cache, then on the
internet, and used only if their SHA-256 is right.

IDX format: magic 0, 0, 8 (unsigned bytes), number of dimensions; each dimension as 4 bytes
big-endian; the values. Files come gzipped. Checksums are of the unpacked content, since mirrors
pack the same content again.

Sources: Fashion-MNIST, Xiao, Rasul, Vollgraf 2017 (arXiv 1708.07747), MIT license, 60,000 and
10,000 images. MNIST, LeCun, Cortes, Burges, CC BY-SA 3.0: only its 10,000 test images are used,
8,000 of them for training and 2,000 for testing, so figures aren't those of the usual split.
"""

from __future__ import annotations

import fcntl
import gzip
import hashlib
import logging
import os
import tempfile
import urllib.error
import urllib.request
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.protocols.spsa.recipe import Recipe
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.task import Shard, Task

log = logging.getLogger(__name__)

CONTENT_BYTES_MAX = 64 << 20  # the largest, Fashion-MNIST's training images, has 47 MB
DOWNLOAD_BYTES_MAX = 64 << 20  # packed it has 26 MB
DOWNLOAD_GAP_S_MAX = 20.0  # a source that sends no byte for so long counts as down (guess)


def fetch_file(name: str, url: str, sha256: str, *, packed: bool) -> bytes:
    """Return the content of the file `name` (such as `mnist/t10k-labels-idx1-ubyte.gz`), downloaded
    from `url` if need be.

    `sha256` is of the content: if `packed`, of the unpacked content, since mirrors pack the same
    content again. Nodes with other files would divide their data differently. Raises ConfigError,
    one sentence with a remedy, when the file is another one, or is neither here nor can be
    downloaded.
    """
    given = os.environ.get("P2PNODE_DATA")
    if not given or not (path := Path(given) / name).is_file():
        try:
            path = (
                Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "p2pnode" / name
            )
        except RuntimeError:
            raise ConfigError(
                "there is no home directory to keep downloads in; name a directory in "
                "XDG_CACHE_HOME"
            ) from None
    try:
        if not path.is_file():
            path.parent.mkdir(parents=True, exist_ok=True)
            with (path.parent / ".lock").open("w") as lock:
                with suppress(OSError):  # some file systems have no locks
                    fcntl.flock(lock, fcntl.LOCK_EX)  # nodes that start together download it once
                if not path.is_file():
                    _download(url, path, sha256, packed)
    except OSError as error:
        if isinstance(error, urllib.error.HTTPError):
            error.close()  # it holds the connection
        raise ConfigError(
            f"{name} isn't on this machine and can't be downloaded ({error}); "
            "name a directory that holds it in P2PNODE_DATA, or connect to the internet once."
        ) from None
    try:
        return _checked(path, sha256, packed)
    except OSError as error:
        raise ConfigError(
            f"{path} can't be used ({error}); replace it, or remove it to have it downloaded."
        ) from None


def _checked(path: Path, sha256: str, packed: bool) -> bytes:
    """Return the content of a file.

    Raises OSError when it can't be read, or when its SHA-256 is another.
    """
    try:
        with gzip.open(path) if packed else path.open("rb") as file:
            content = file.read(CONTENT_BYTES_MAX)
    except (EOFError, zlib.error) as error:
        raise OSError(f"it is damaged ({error})") from None
    found = hashlib.sha256(content).hexdigest()
    if found != sha256:
        raise OSError(f"its content has SHA-256 {found[:16]}… instead of {sha256[:16]}…")
    return content


def _download(url: str, path: Path, sha256: str, packed: bool) -> None:
    """Download to a temporary file, check, rename. Raises OSError, also for a wrong checksum."""
    log.info("downloading %s", url)
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=".", suffix=".part") as temporary:
        with urllib.request.urlopen(url, timeout=DOWNLOAD_GAP_S_MAX) as response:  # noqa: S310 - from our own tables
            if temporary.write(response.read(DOWNLOAD_BYTES_MAX + 1)) > DOWNLOAD_BYTES_MAX:
                raise OSError(f"{url} is larger than {DOWNLOAD_BYTES_MAX} bytes")
        temporary.flush()
        _checked(Path(temporary.name), sha256, packed)
        os.link(temporary.name, path)


_SOURCES = {
    "fashion-mnist": "https://github.com/zalandoresearch/fashion-mnist/raw/master/data/fashion/",
    # The mirror that torchvision uses; the original site is closed.
    "mnist": "https://ossci-datasets.s3.amazonaws.com/mnist/",
}
_CONTENT_SHA256 = {
    "fashion-mnist/train-images-idx3-ubyte.gz": "c59f468a2f672dc815687fe0f83887768d799fd8a3f3276145d20f83aa44d888",
    "fashion-mnist/train-labels-idx1-ubyte.gz": "bad3541b69d912435c50bb6ba87bec294ff4f6a2e1246121d8633921760443d9",
    "fashion-mnist/t10k-images-idx3-ubyte.gz": "5b4141f0afbad91edebe8549f8fcffe087ea10ca49f1dbef5c9a5cd8815ce37b",
    "fashion-mnist/t10k-labels-idx1-ubyte.gz": "0402a96d92fd2663957122ceb108a494c5af83dab82d92729df917d7dec38c34",
    "mnist/t10k-images-idx3-ubyte.gz": "0fa7898d509279e482958e8ce81c8e77db3f2f8254e26661ceb7762c4d494ce7",
    "mnist/t10k-labels-idx1-ubyte.gz": "ff7bcfd416de33731a308c3f266cc351222c34898ecbeaf847f06e48f7ec33f2",
}


def read_idx(name: str, dimensions: int) -> NDArray[np.uint8]:
    """Return the array in the file `name`, downloaded if need be.

    Raises ConfigError as `fetch_file`.
    """
    url = _SOURCES[name.partition("/")[0]] + name.rpartition("/")[2]
    content = fetch_file(name, url, _CONTENT_SHA256[name], packed=True)
    shape = np.frombuffer(content, ">u4", dimensions, 4)
    return np.frombuffer(content, np.uint8, offset=4 + 4 * dimensions).reshape(shape)


MNIST_TRAIN_SAMPLES = 8000
# At twice the rate four nodes' loss on mnist stops falling at 1.7.
SCALARS = Recipe(lr=0.0005, epsilon=0.01, scale=2.0)
# The file's first half is the easier one, so the split is random, but always the same.
MNIST_SPLIT_SEED = 0


class Images(NamedTuple):
    """Normalised images (samples, 784) float32 and their labels (samples,) int64."""

    train_images: Tensor
    train_labels: Tensor
    test_images: Tensor
    test_labels: Tensor


@cache
def fashion_mnist_images() -> Images:
    """Return 60,000 training and 10,000 test images. Raises ConfigError when they can't be had."""
    train = _read("fashion-mnist/train", 0.2860, 0.3530)
    test = _read("fashion-mnist/t10k", 0.2860, 0.3530)
    return Images(*train, *test)


@cache
def mnist_images() -> Images:
    """Return 8,000 training and 2,000 test images. Raises ConfigError when they can't be had."""
    images, labels = _read("mnist/t10k", 0.1307, 0.3081)
    order = torch.from_numpy(np.random.default_rng(MNIST_SPLIT_SEED).permutation(len(labels)))
    train = order[:MNIST_TRAIN_SAMPLES]
    test = order[MNIST_TRAIN_SAMPLES:]
    return Images(images[train], labels[train], images[test], labels[test])


def fashion_mnist(shard: Shard) -> Task:
    """Make the task: this shard of Fashion-MNIST, all test images, an MLP 784-128-64-10."""
    return image_task(fashion_mnist_images(), shard, rate=0.1, schedule=falling)


def mnist(shard: Shard) -> Task:
    """Make the task: this shard of MNIST's 8,000 images, 2,000 test images, an MLP
    784-128-64-10.
    """
    return image_task(mnist_images(), shard, rate=0.05)


def falling(age: int) -> float:
    """Return the learning rate's factor for a model's age: half after 100 steps, a tenth from 900
    on, since a swarm has no last step.

    Measured: docs/figures/gossip.md.
    """
    return max(0.1, 1 / (1 + age / 100))


def image_task(
    images: Images, shard: Shard, rate: float, schedule: Callable[[int], float] | None = None
) -> Task:
    """Make an MLP's task on this shard of `images`: SGD with momentum 0.9 at learning rate `rate`
    times `schedule(age)`.
    """
    mine = torch.from_numpy(shard.split(images.train_labels.numpy()))
    return Task(
        model=nn.Sequential(
            nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 64), nn.ReLU(), nn.Linear(64, 10)
        ),
        train_data=(images.train_images[mine], images.train_labels[mine]),
        test_data=(images.test_images, images.test_labels),
        loss=BalancedCrossEntropy(images.train_labels[mine]),
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=rate, momentum=0.9),
        scalars=SCALARS,
        schedule=schedule,
        eval_batch_size=1000,
    )


def _read(name: str, mean: float, deviation: float) -> tuple[Tensor, Tensor]:
    """Return images and labels; `mean` and `deviation` are of the training pixels, from 0 to 1."""
    images = read_idx(f"{name}-images-idx3-ubyte.gz", 3)
    labels = read_idx(f"{name}-labels-idx1-ubyte.gz", 1)
    flat = images.reshape(len(images), -1).astype(np.float32)
    flat /= 255 * deviation
    flat -= mean / deviation
    return torch.from_numpy(flat), torch.from_numpy(labels.astype(np.int64))
