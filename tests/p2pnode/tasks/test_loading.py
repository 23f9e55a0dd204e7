"""Shards, task names, and the errors for invalid tasks."""

import importlib
import os
import re
import subprocess
import sys
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

from p2pnode.errors import ErrorCode
from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.tasks.loading import load_task, make
from p2pnode.tasks.partition import SHARD_SAMPLES_MIN, SPLITS, Indices, cache_partitions, partition
from p2pnode.tasks.task import Shard, Task
from p2pnode.user_code.task_names import to_task_spec
from tests.support.errors import raises
from tests.support.tasks import a_task

SCALARS_CONFIG = ScalarsConfig(lr=1e-2, epsilon=1e-3, scale=4.0)
DIGIT_LABELS = np.arange(1437) % 10


def make_task(shard: Shard) -> Task:
    return a_task()


class Holder:
    @staticmethod
    def make_task(shard: Shard) -> Task:
        return a_task()


# Shards


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(
    labels=st.lists(st.integers(0, 9), min_size=20, max_size=300),
    count=st.integers(1, 20),
    seed=st.integers(0, 2**32),
    alpha=st.one_of(st.none(), st.floats(0.01, 100)),
)
def test_shards_are_a_partition_with_a_minimum_size(
    labels: list[int], count: int, seed: int, alpha: float | None
) -> None:
    parts = [Shard(index, count, seed, alpha).split(labels) for index in range(count)]
    assert sorted(np.concatenate(parts).tolist()) == list(range(len(labels)))
    assert min(map(len, parts)) >= max(1, min(SHARD_SAMPLES_MIN, len(labels) // (2 * count)))


def test_the_seed_decides_the_partition() -> None:
    once, again, other = (partition(DIGIT_LABELS, 4, seed, 0.3) for seed in (5, 5, 6))
    assert all(np.array_equal(a, b) for a, b in zip(once, again, strict=True))
    assert not all(np.array_equal(a, b) for a, b in zip(once, other, strict=True))


def test_label_skew_grows_as_alpha_falls() -> None:
    def skew(alpha: float | None) -> float:
        """Return the mean distance of the shards' label distributions from uniform, over seeds."""
        distances = []
        for seed in range(10):
            for part in partition(DIGIT_LABELS, 4, seed, alpha):
                mixture = np.bincount(DIGIT_LABELS[part], minlength=10) / len(part)
                distances.append(np.abs(mixture - 0.1).sum())
        return float(np.mean(distances))

    skews = [skew(alpha) for alpha in (0.05, 0.3, 1.0, 10.0, None)]
    assert skews == sorted(skews, reverse=True)
    assert skews[0] > 3 * skews[-2]


def test_huge_alpha_gives_all_nodes_the_same_mixture() -> None:
    """Like p2pfl's test with concentrations of 1e10."""
    for part in partition(DIGIT_LABELS, 3, 0, 1e10):
        counts = np.bincount(DIGIT_LABELS[part], minlength=10)
        assert np.abs(counts - np.bincount(DIGIT_LABELS) / 3).max() <= 1


OWNERS = np.random.default_rng(1).integers(0, 30, len(DIGIT_LABELS))


@pytest.mark.parametrize("by", SPLITS)
def test_every_split_assigns_each_sample_once(by: str) -> None:
    parts = [
        Shard(index, 7, 3, 0.3, by, 3).split(DIGIT_LABELS, owners=OWNERS) for index in range(7)
    ]
    assert sorted(np.concatenate(parts).tolist()) == list(range(len(DIGIT_LABELS)))


@pytest.mark.parametrize("by", SPLITS)
def test_nodes_of_one_process_divide_data_once(by: str) -> None:
    """Without the cache, setting up a simulation takes time quadratic in the number of nodes."""

    def part(index: int) -> Indices:
        return Shard(index, 7, 3, 0.3, by, 3).split(DIGIT_LABELS, owners=OWNERS)

    alone = [part(index) for index in range(7)]
    with cache_partitions():
        shared = [part(index) for index in range(7)]
        assert all(part(index) is cached for index, cached in enumerate(shared))
    assert all(np.array_equal(a, b) for a, b in zip(alone, shared, strict=True))


def test_data_can_be_divided_by_sizes_classes_owners_and_times() -> None:
    def split(by: str, count: int = 8, **more: Any) -> list[Indices]:
        return [
            Shard(index, count, 5, 0.2, by, 2).split(DIGIT_LABELS, **more) for index in range(count)
        ]

    sizes = sorted(map(len, split("sizes")))
    assert sizes[-1] > 5 * sizes[0]
    assert (
        len(set(DIGIT_LABELS[split("sizes")[int(np.argmax(list(map(len, split("sizes")))))]])) == 10
    ), "all are IID"
    assert [len(set(DIGIT_LABELS[part])) for part in split("classes")] == [2] * 8
    assert len({tuple(sorted(set(DIGIT_LABELS[part]))) for part in split("classes", 30)}) > 5, (
        "not the same pairs again and again"
    )
    held = [
        set(OWNERS[part])
        for part in split("owners", owners=[f"writer {owner}" for owner in OWNERS])
    ]
    assert sum(map(len, held)) == len(set().union(*held)) == 30
    times = np.random.default_rng(2).random(len(DIGIT_LABELS))
    periods = [times[part] for part in split("times", times=times)]
    assert all(before.max() < after.min() for before, after in pairwise(periods))


@pytest.mark.parametrize(
    ("shard", "subject", "detail"),
    [
        (Shard(0, 4, by="classes"), "classes", "3 to 10"),
        (Shard(0, 4, by="classes", classes=11), "classes", "3 to 10"),
        (Shard(0, 4, by="owners"), "owners", "owners="),
    ],
)
def test_rejects_an_impossible_split(shard: Shard, subject: str, detail: str) -> None:
    with raises(ErrorCode.CANNOT_SPLIT_DATA, subject) as caught:
        shard.split(DIGIT_LABELS)
    assert detail in str(caught.value)
    with raises(ErrorCode.CANNOT_SPLIT_DATA, "owners") as caught:
        Shard(0, 31, by="owners").split(DIGIT_LABELS, owners=OWNERS)
    assert "31 nodes" in str(caught.value)


def test_rejects_a_split_with_several_labels_per_sample() -> None:
    """Regression test: this produced indices beyond the last sample."""
    with raises(ErrorCode.INVALID_VALUE, "labels") as caught:
        Shard(0, 2).split(np.eye(3)[np.arange(12) % 3])
    assert "(12, 3)" in str(caught.value)
    assert len(Shard(0, 2).split(np.zeros((12, 1)))) == 6


def test_labels_may_be_a_tensor() -> None:
    for by in SPLITS:
        shard = Shard(1, 4, 3, 0.3, by, 3)
        indices = shard.split(torch.from_numpy(DIGIT_LABELS), owners=torch.from_numpy(OWNERS))
        assert np.array_equal(indices, shard.split(DIGIT_LABELS, owners=OWNERS))


def test_more_nodes_than_samples_is_refused() -> None:
    with raises(ErrorCode.CANNOT_SPLIT_DATA):
        Shard(0, 4).split([1, 2, 3])


@pytest.mark.parametrize(
    ("wrong", "code", "subject"),
    [
        ({"index": 2, "count": 2}, ErrorCode.INVALID_VALUE, "index"),
        ({"index": -1}, ErrorCode.INVALID_VALUE, "index"),
        ({"seed": -1}, ErrorCode.INVALID_VALUE, "seed"),
        ({"alpha": 0.0}, ErrorCode.INVALID_VALUE, "alpha"),
        ({"alpha": np.nan}, ErrorCode.INVALID_VALUE, "alpha"),
        ({"by": "luck"}, ErrorCode.UNKNOWN_NAME, "by"),
    ],
)
def test_impossible_shards_are_refused(
    wrong: dict[str, float], code: ErrorCode, subject: str
) -> None:
    with raises(code, subject):
        Shard(**wrong)  # type: ignore[arg-type]


def test_shard_rng_is_reproducible_and_differs_between_nodes() -> None:
    first, again, other = (Shard(index, 4, 9).rng.random(5).tolist() for index in (0, 0, 1))
    assert first == again != other


# Task names


def test_task_spec_round_trips(tmp_path: Path) -> None:
    assert load_task(to_task_spec(make_task)) is make_task
    assert load_task(to_task_spec(Holder.make_task)) is Holder.make_task
    assert load_task(make_task) is make_task
    (tmp_path / "helper_beside.py").write_text("VALUE = 3\n")
    file = tmp_path / "mine.py"
    file.write_text(
        "from helper_beside import VALUE\n"
        "def make_task(shard): return VALUE\n"
        "assert __name__ != '__main__'\n"
    )
    assert load_task(f"{file}:make_task")(Shard()) == 3  # type: ignore[comparison-overlap]
    assert to_task_spec("digits") == "digits"
    assert to_task_spec("somewhere/mine.py:make") == f"{Path.cwd()}/somewhere/mine.py:make"


def test_function_in_main_script_is_found_by_its_file(tmp_path: Path) -> None:
    file = tmp_path / "program.py"
    file.write_text(
        "from p2pnode.user_code.task_names import to_task_spec\n"
        "def make_task(shard): ...\n"
        "print(to_task_spec(make_task))\n"
    )
    printed = subprocess.run(
        [sys.executable, file], env={"PYTHONPATH": "."}, capture_output=True, text=True, check=True
    ).stdout
    assert printed.strip() == f"{file}:make_task"


def test_partial_with_plain_values_round_trips() -> None:
    args = (1, -2.5, "a:b(c)", b"\0", None)
    keywords = {"path": Path("/x.py:y"), "nested": {"k": [(1,), (), True]}}
    loaded = load_task(to_task_spec(partial(partial(Holder.make_task, *args), **keywords)))  # type: ignore[call-arg, arg-type]
    assert isinstance(loaded, partial)
    assert (loaded.func, loaded.args, loaded.keywords) == (Holder.make_task, args, keywords)


@pytest.mark.parametrize("value", [object(), [torch.zeros(1)], float("nan"), len])
def test_rejects_arguments_that_are_not_plain(value: Any) -> None:
    with raises(ErrorCode.INVALID_TASK):
        to_task_spec(partial(make_task, value))


def test_rejects_lambdas_and_nested_functions() -> None:
    def inner(shard: Shard) -> Task:
        return a_task()

    for function in (inner, lambda shard: a_task()):
        with raises(ErrorCode.INVALID_TASK):
            to_task_spec(function)


@pytest.mark.parametrize(
    ("spec", "detail"),
    [
        ("digist", "'digits'"),
        ("fashion_mnist", "'fashion-mnist'"),
        ("my_task.py", "my_task.py:make_task"),
        ("nowhere.py:make_task", "file nowhere.py"),
        ("no_such_module:make_task", "module no_such_module"),
        ("math:sinn", r"'sin'"),
        ("math:pi", "'pi'.*float"),
        (":make_task", "':make_task'.*digits"),
        (7, "not int"),
    ],
)
def test_rejects_an_unknown_task_name(spec: str, detail: str) -> None:
    with raises(ErrorCode.TASK_NOT_FOUND, "task") as error:
        load_task(spec)
    assert re.search(detail, str(error.value), re.DOTALL)
    assert "\n" not in error.value.headline


@pytest.mark.parametrize(
    ("text", "detail"),
    [
        ("def make_task(shard)\n", r"in .*task.py, line 1: SyntaxError"),
        ("import no_such_package\n", r"in .*task.py, line 1: ModuleNotFoundError"),
        ("x = 1\nx.y\n", r"in .*task.py, line 2: AttributeError"),
        (
            "def make_task(shard):\n    a = 1\n    return a / 0\n",
            r"in .*task.py, line 3: ZeroDivisionError",
        ),
        (
            "import sys\nsys.exit('no data')\n",
            r"in .*task.py, line 2: SystemExit: no data, .* if __name__",
        ),
        ("def make_task(shard):\n    raise SystemExit\n", r"in .*task.py, line 2: SystemExit"),
        (
            "def make_task(shard): ...\n\0",
            "SyntaxError: source code string cannot contain null bytes",
        ),
        (
            "import json\ndef make_task(shard):\n    return json.loads('[')\n",
            r"in .*task.py, line 3: JSONDecodeError",
        ),
    ],
)
def test_reports_the_line_where_a_task_file_fails(tmp_path: Path, text: str, detail: str) -> None:
    file = tmp_path / "task.py"
    file.write_text(text)
    with raises(ErrorCode.TASK_FAILED, "task") as error:
        make(f"{file}:make_task", Shard(), 0)
    assert re.search(detail, str(error.value), re.DOTALL)
    assert "\n" not in error.value.headline


@pytest.mark.parametrize(
    ("text", "detail"),
    [("def make_task(): ...\n", "not ()"), ("def make_task(shard): return 3\n", "returned int")],
)
def test_rejects_a_function_with_a_wrong_signature_or_result(
    tmp_path: Path, text: str, detail: str
) -> None:
    file = tmp_path / "task.py"
    file.write_text(text)
    with raises(ErrorCode.INVALID_TASK, "task") as caught:
        make(f"{file}:make_task", Shard(), 0)
    assert detail in str(caught.value)
    assert f"{file}:make_task" in str(caught.value)
    assert "\n" not in caught.value.headline


def test_task_script_does_not_see_our_arguments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "argv", ["p2pnode", "check", "--device", "cpu"])
    file = tmp_path / "train.v2.py"  # this dot does not denote a package
    file.write_text(
        "from argparse import ArgumentParser\n"
        "parser = ArgumentParser()\n"
        "parser.add_argument('--rate', default=3)\n"
        "rate = parser.parse_args().rate\n"
        "def make_task(shard): return rate\n"
    )
    monkeypatch.setenv("HOME", str(tmp_path))
    assert load_task("~/train.v2.py:make_task")(Shard()) == 3  # type: ignore[comparison-overlap]
    assert sys.argv[1:] == ["check", "--device", "cpu"]


def test_a_file_is_run_once_for_all_nodes_and_again_when_it_has_changed(tmp_path: Path) -> None:
    """Regression test: it ran for each simulated node. 100 copies of Fashion-MNIST took 22 GB."""
    file = tmp_path / "task.py"
    file.write_text("data = [1]\ndef make_task(shard): return data\n")
    spec = f"{file}:make_task"
    first, again = (load_task(spec)(Shard(index, 2)) for index in range(2))
    assert first is again
    file.write_text("data = [2]\ndef make_task(shard): return data\n")
    os.utime(file, (0, file.stat().st_mtime + 2))  # cached bytecode has timestamps in whole seconds
    assert load_task(spec)(Shard()) == [2]


# Validation


@pytest.mark.parametrize(
    ("field", "value", "detail"),
    [("model", nn.Linear(5, 3), "RuntimeError"), ("loss", lambda o, t: o.mean() * np.inf, "inf")],
)
def test_rejects_a_field_that_does_not_fit_the_data(field: str, value: Any, detail: str) -> None:
    with raises(ErrorCode.TASK_DATA_MISMATCH, "train_data") as error:
        make(lambda shard: a_task(**{field: value}), Shard(), 0)
    error.match(detail)
    assert "\n" not in error.value.headline


def test_reports_an_invalid_config_as_a_task_failure() -> None:
    with raises(ErrorCode.TASK_FAILED) as caught:
        make(
            lambda shard: a_task(scalars=ScalarsConfig(lr=1e-12, epsilon=1e-3, scale=1)), Shard(), 0
        )
    assert "lr 1e-12" in str(caught.value)


def test_a_task_for_shared_seeds_needs_no_optimizer() -> None:
    """Creating an optimizer takes seconds, because torch imports much of its compiler."""
    task = make(
        lambda shard: a_task(optimizer=lambda p: None, scalars=SCALARS_CONFIG),
        Shard(),
        0,
        first_order=False,
    )
    assert task.scalars == SCALARS_CONFIG


def test_accepts_lazy_layers_datasets_and_lists() -> None:
    inputs = torch.randn(8, 4)
    targets = torch.randn(8, 1)
    pairs = [(inputs[i], float(targets[i])) for i in range(8)]
    lazy = nn.Sequential(nn.LazyLinear(5), nn.BatchNorm1d(5), nn.Dropout(), nn.Linear(5, 1))
    regression = {
        "model": lazy,
        "loss": mse_loss,
        "train_data": TensorDataset(inputs, targets),
        "test_data": (inputs, targets),
    }
    task = make(lambda shard: a_task(**regression), Shard(), 0)
    assert task.model.training
    assert task.model.state_dict()["1.num_batches_tracked"] == 0  # the trial run left no trace
    as_list = {"model": nn.Linear(4, 1), "train_data": pairs, "test_data": pairs}
    make(
        lambda shard: a_task(**as_list, loss=lambda o, t: mse_loss(o[:, 0], t.float())), Shard(), 0
    )


def test_init_seed_determines_the_initial_weights() -> None:
    def weights(index: int, seed: int | None) -> list[float]:
        task = make("digits", Shard(index, 4, 1, 0.3), seed)
        return next(task.model.parameters()).flatten().tolist()

    state = torch.random.get_rng_state()
    assert weights(0, 7) == weights(1, 7) != weights(0, 8)
    assert weights(0, None) == weights(0, None) != weights(1, None)
    assert torch.equal(torch.random.get_rng_state(), state)


def test_loading_module_does_not_import_torch() -> None:
    check = (
        "import sys, p2pnode.tasks.loading, p2pnode.node.trainers.supervisor; p2pnode.Shard(); "
        "assert 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", check], check=True)


def test_a_file_in_a_package_imports_its_neighbors_and_is_loaded_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = tmp_path / "study_of_mine"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "model.py").write_text("WIDTH = 3\n")
    (package / "task.py").write_text(
        "from .model import WIDTH\ndef make_task(shard): return WIDTH\n"
    )
    monkeypatch.setattr(sys, "path", [*sys.path])
    function = load_task(f"{package}/task.py:make_task")
    assert function(Shard()) == 3  # type: ignore[comparison-overlap]
    assert importlib.import_module("study_of_mine.task").make_task is function
    assert load_task(f"{package}/task.py:make_task") is function


def test_a_program_that_starts_a_node_when_it_is_imported_still_has_its_task(
    tmp_path: Path,
) -> None:
    """A typical first script: everything in one file, without a `__main__` guard."""
    (tmp_path / "program.py").write_text(
        "from p2pnode.errors import NodeStartedByImport\n"
        "def make_task(shard): return 5\n"
        "raise NodeStartedByImport  # as Node.start does in a training process\n"
    )
    assert load_task(f"{tmp_path}/program.py:make_task")(Shard()) == 5  # type: ignore[comparison-overlap]
