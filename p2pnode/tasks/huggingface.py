"""Make a classification task from a Hugging Face data set.

A data set is decoded once per process. Each node copies only its own shard, and all nodes share the
test data, so the memory does not grow with their number.
"""

import os
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ErrorCode, did_you_mean, first_line
from p2pnode.packages import check_packages
from p2pnode.paths import is_file
from p2pnode.tasks.images import LENET_SIDE_MIN, lenet, perceptron
from p2pnode.tasks.task import Shard, Task

HELD_OUT_RATIO = 10  # One sample in this many, as in LEAF.


@dataclass(frozen=True, slots=True, kw_only=True)
class _Decoded:
    """A data set in memory. Its training images are still bytes."""

    inputs: Tensor
    labels: Tensor
    owners: NDArray[Any] | None
    test_data: tuple[Tensor, Tensor]
    classes: list[str]


def huggingface_task(
    shard: Shard,
    *,
    path: str | os.PathLike[str],
    inputs: str,
    label: str,
    owner: str | None = None,
    owners_max: int | None = None,
    config: str | None = None,
) -> Task:
    """Return a classification task for one shard of a data set that fits in memory.

    The test data is the labeled split `test` or `validation`, or else a fixed tenth of `train`.
    Images become float32 from -1 to 1, shape (channels, height, width). Numbers are not scaled.

    Args:
        shard: This node's part.
        path: The data set's name on the Hugging Face Hub, or a directory, such as one with
            `train.parquet` and `test.parquet`, or one from `save_to_disk`.
        inputs: A column of images or lists of numbers, all of one shape.
        label: A column of class numbers or names.
        owner: A column that names each sample's owner, such as its writer. Each node then gets
            whole owners, unless the shard asks for another split or an `alpha`.
        owners_max: Use only this many owners of `train`, a fixed random choice.
        config: The data set's configuration, if it has several.

    Returns:
        A task with LeNet for images, or else a small MLP, and SGD as in NIID-Bench (Li et al. 2022,
        arXiv 2102.02079). You can replace its attributes.

    Raises:
        ConfigError: `datasets` is missing, the data can't be loaded, or a column is wrong.

    Example:
        ```python
        def make_task(shard):
            task = huggingface_task(shard, path="uoft-cs/cifar10", inputs="img", label="label")
            task.model = torchvision.models.resnet18(num_classes=len(task.classes))
            return task
        ```
    """
    if owners_max is not None and (owner is None or owners_max < 1):
        raise _invalid("owners_max", "owners_max must be positive, and needs an owner column")
    if not isinstance(inputs, str):
        raise _invalid("inputs", "inputs must name one column", "combine several with Dataset.map")
    data = _decode(os.fspath(path), config, inputs, label, owner, owners_max)
    if owner is not None and shard.by == "labels" and shard.alpha is None:
        shard = replace(shard, by="owners")
    indices = torch.from_numpy(shard.split(data.labels.numpy(), owners=data.owners))
    shape = data.inputs.shape[1:]
    network = lenet if len(shape) == 3 and min(shape[1:]) >= LENET_SIDE_MIN else perceptron
    return Task(
        model=network(shape, len(data.classes)),
        train_data=(_as_float(data.inputs[indices]), data.labels[indices]),
        test_data=data.test_data,
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.SGD, lr=0.01, momentum=0.9),
        batch_size=64,
        classes=data.classes,
    )


@lru_cache(maxsize=1)
def _decode(
    path: str, config: str | None, inputs: str, label: str, owner: str | None, count: int | None
) -> _Decoded:
    splits = _load(path, config)
    train = splits["train"]
    for argument, column in {"inputs": inputs, "label": label, "owner": owner}.items():
        if column is not None and column not in train.column_names:
            hint = did_you_mean(column, train.column_names)
            choices = ", ".join(train.column_names)
            raise _invalid(
                argument, f"{path} has no column '{column}'{hint}", f"choose from {choices}"
            )
    rng = np.random.default_rng(0)
    if owner is not None and count is not None:
        owners = _column(train, owner)
        chosen = rng.permutation(np.unique(owners))[:count]
        train = train.select(np.flatnonzero(np.isin(owners, chosen)))

    tests = (splits[name] for name in ("test", "validation") if name in splits)
    test = next((each for each in tests if _has_labels(each, label)), None)
    if test is None:
        held_out, kept = np.split(
            rng.permutation(len(train)), [max(1, len(train) // HELD_OUT_RATIO)]
        )
        train, test = train.select(np.sort(kept)), train.select(held_out)
    test = test.select(rng.permutation(len(test)))  # A simulation uses only its first samples.

    labels = np.concatenate([_column(train, label), _column(test, label)])
    classes = getattr(train.features[label], "names", None)
    if classes != getattr(test.features[label], "names", None):
        raise _invalid("label", f"the splits number '{label}' differently", "use one ClassLabel")
    if classes is None:
        classes, labels = np.unique(labels, return_inverse=True)
    if labels.min() < 0:
        raise _invalid("label", f"some samples have no '{label}'", "remove them")
    train_labels, test_labels = torch.from_numpy(labels).long().tensor_split([len(train)])
    return _Decoded(
        inputs=_read_inputs(train, inputs),
        labels=train_labels,
        owners=None if owner is None else _column(train, owner),
        test_data=(_as_float(_read_inputs(test, inputs)), test_labels),
        classes=list(map(str, classes)),
    )


def _load(path: str, config: str | None) -> Any:
    """Return the splits by name, one of which is `train`."""
    check_packages("datasets", "PIL", extra="datasets")
    import datasets

    is_saved = any(is_file(Path(path, name)) for name in ("dataset_dict.json", "state.json"))
    try:
        loaded = datasets.load_from_disk(path) if is_saved else datasets.load_dataset(path, config)
    except Exception as error:  # Its exceptions have no common base.
        raise ConfigError(
            f"cannot load {path}: expected a directory, such as one with train.parquet, or a name "
            f"on the Hub and a connection ({first_line(error)})",
            code=ErrorCode.DOWNLOAD_FAILED,
            subject="path",
        ) from error
    splits = loaded if isinstance(loaded, dict) else {"train": loaded}
    if "train" not in splits:
        raise _invalid("path", f"{path} needs a split 'train', but has only {', '.join(splits)}")
    return splits


def _has_labels(split: Any, name: str) -> bool:
    """The Hub marks hidden labels with -1."""
    return name in split.column_names and any(each not in (-1, None) for each in split[name])


def _column(split: Any, name: str) -> NDArray[Any]:
    values = split.select_columns(name).to_dict()[name]
    if not all(isinstance(each, int | str) for each in values):
        raise _invalid(name, f"the column '{name}' must have an integer or a name in every row")
    return np.array(values)


def _read_inputs(split: Any, name: str) -> Tensor:
    """Return images as uint8, and numbers as float32."""
    rows = (row[name] for row in split.select_columns(name).with_format(None))
    try:
        return torch.from_numpy(np.stack(list(map(_as_array, rows))))
    except (TypeError, ValueError) as error:
        raise _invalid(
            "inputs",
            f"the column '{name}' must have images or lists of numbers, all of one shape "
            f"({first_line(error)})",
            "convert it with map or cast_column, and save the result",
        ) from None


def _as_array(value: Any) -> NDArray[Any]:
    if not hasattr(value, "getbands"):  # It is no image.
        return np.atleast_1d(np.asarray(value, np.float32))
    if value.mode.startswith(("I", "F")):
        raise ValueError("the images have more than 8 bits")
    image = value.convert("L" if value.mode in ("1", "L") else "RGB")
    return np.ascontiguousarray(np.atleast_3d(image).transpose(2, 0, 1))


def _as_float(inputs: Tensor) -> Tensor:
    return inputs if inputs.is_floating_point() else inputs.div(127.5).sub_(1)


def _invalid(subject: str, message: str, *hints: str) -> ConfigError:
    return ConfigError(message, *hints, code=ErrorCode.INVALID_VALUE, subject=subject)
