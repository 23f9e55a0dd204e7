"""The data of the built-in tasks, and how it is downloaded."""

import gzip
import hashlib
import http.server
import os
import re
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from p2pnode.errors import ErrorCode
from p2pnode.tasks import images
from p2pnode.tasks.digits import TRAIN_SAMPLES, digits
from p2pnode.tasks.images import fashion_mnist_images, mnist_images, read_idx
from p2pnode.tasks.loading import make
from p2pnode.tasks.task import Shard
from tests.support.errors import raises

LABELS = "mnist/t10k-labels-idx1-ubyte.gz"


def test_digits_are_complete_and_split_evenly() -> None:
    task = digits(Shard())
    assert len(task.train_data[0]) == TRAIN_SAMPLES
    assert len(task.test_data[0]) == 360
    assert task.test_data[1].bincount().tolist() == [36, 36, 35, 37, 36, 37, 36, 36, 35, 36]
    everything = torch.cat([task.train_data[0], task.test_data[0]])
    assert len(everything.unique(dim=0)) == 1797  # validation and training data are disjoint
    assert abs(float(task.train_data[0].mean())) < 0.01
    assert abs(float(task.train_data[0].std()) - 1) < 0.01


@pytest.fixture
def mirror(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A directory that is served over loopback instead of the real source. The cache is empty."""
    directory = tmp_path / "mirror"
    directory.mkdir()

    class Handler(http.server.SimpleHTTPRequestHandler):
        def __init__(self, *args: object) -> None:
            super().__init__(*args, directory=directory)  # type: ignore[arg-type]

        def log_message(self, *args: object) -> None: ...

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        monkeypatch.setitem(images._SOURCES, "mnist", f"http://127.0.0.1:{server.server_port}/")
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
        monkeypatch.delenv("P2PNODE_DATA", raising=False)
        monkeypatch.setenv("no_proxy", "*")
        yield directory
        server.shutdown()
        thread.join()


@pytest.mark.realtime
def test_download_is_verified_and_cached(
    mirror: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = bytes([0, 0, 8, 1, 0, 0, 0, 2, 5, 7])
    (mirror / Path(LABELS).name).write_bytes(gzip.compress(content))
    monkeypatch.setitem(images._CONTENT_SHA256, LABELS, hashlib.sha256(content).hexdigest())
    assert read_idx(LABELS, 1).tolist() == [5, 7]
    (mirror / Path(LABELS).name).unlink()
    assert (tmp_path / "cache" / "p2pnode" / LABELS).is_file()
    assert read_idx(LABELS, 1).tolist() == [5, 7]  # from the cache


@pytest.mark.parametrize(
    ("content", "detail"),
    [
        (
            gzip.compress(b"other labels", mtime=0),
            "[0-9a-f]{16}….*ff7bcfd416de3373…",
        ),
        (gzip.compress(b"half a file", mtime=0)[:-9], "damaged"),
        (b"not gzip at all", "[Nn]ot a gzipped file"),
    ],
)
def test_rejects_a_local_file_with_other_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: bytes, detail: str
) -> None:
    """Nodes with different files would split their data differently."""
    path = tmp_path / LABELS
    path.parent.mkdir()
    path.write_bytes(content)
    monkeypatch.setenv("P2PNODE_DATA", str(tmp_path))
    with raises(ErrorCode.DOWNLOAD_FAILED, str(path)) as error:
        read_idx(LABELS, 1)
    assert re.search(detail, str(error.value))
    assert str(path) in str(error.value)
    assert "\n" not in error.value.headline


@pytest.mark.realtime
@pytest.mark.parametrize(
    "served", [gzip.compress(b"something else", mtime=0), b"<html>not found</html>", None]
)
def test_corrupt_download_is_not_cached(mirror: Path, tmp_path: Path, served: bytes | None) -> None:
    if served is not None:
        (mirror / Path(LABELS).name).write_bytes(served)
    with raises(ErrorCode.DOWNLOAD_FAILED, LABELS) as error:
        read_idx(LABELS, 1)
    assert "\n" not in error.value.headline
    assert [path.name for path in (tmp_path / "cache" / "p2pnode" / "mnist").iterdir()] == [".lock"]


def needs(name: str) -> None:
    """Skip unless the real files are available. Tests never download them."""
    if not (Path(os.environ.get("P2PNODE_DATA", "")) / name).is_file():
        pytest.skip(f"needs {name} in P2PNODE_DATA")


@pytest.mark.slow
def test_loads_fashion_mnist() -> None:
    needs("fashion-mnist/train-images-idx3-ubyte.gz")
    images = fashion_mnist_images()
    assert images.train_images.shape == (60_000, 784)
    assert images.test_images.shape == (10_000, 784)
    assert images.train_labels.bincount().tolist() == [6000] * 10
    assert abs(float(images.train_images.mean())) < 1e-3
    assert abs(float(images.train_images.std()) - 1) < 1e-3
    first, second = (make("fashion-mnist", Shard(index, 2, 0, 0.3), 1) for index in (0, 1))
    assert len(first.train_data[0]) + len(second.train_data[0]) == 60_000
    assert first.test_data[0] is second.test_data[0]  # many nodes of a simulation share them


def test_mnist_is_a_split_of_the_test_file() -> None:
    needs("mnist/t10k-images-idx3-ubyte.gz")
    images = mnist_images()
    assert images.train_images.shape == (8000, 784)
    assert images.test_images.shape == (2000, 784)
    assert images.test_labels.bincount().min() > 150
    assert len(make("mnist", Shard(1, 4, 0, 0.3), 1).test_data[0]) == 2000
