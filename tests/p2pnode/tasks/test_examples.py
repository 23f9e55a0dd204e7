"""The task files in examples/: each is valid, shares the right tensors, and learns."""

import importlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from p2pnode.errors import ConfigError
from p2pnode.ipc.messages import SaveModel, TrainerSettings
from p2pnode.protocols.api.jobs import TakeSteps
from p2pnode.tasks.loading import load_task
from p2pnode.tasks.runner.inspection import Findings, inspect_task
from p2pnode.tasks.runner.session import TaskSession
from p2pnode.tasks.task import Shard

EXAMPLES = Path(__file__).parents[3] / "examples" / "tasks"


def spec(name: str) -> str:
    return f"{EXAMPLES}/{name}.py:make_task"


def inspect_example(name: str) -> Findings:
    return inspect_task(spec(name), Shard(0, 2), "cpu")


@pytest.fixture(autouse=True)
def measurements(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A directory of 40 files. The class of each file is the index of its largest number."""
    directory = tmp_path / "measurements"
    directory.mkdir()
    write(directory, range(40))
    monkeypatch.setenv("DIRECTORY", str(directory))
    monkeypatch.delenv("TEXT", raising=False)
    return directory


def write(directory: Path, numbers: range) -> None:
    for number in numbers:
        values = torch.randn(4, generator=torch.Generator().manual_seed(number))
        line = " ".join(f"{float(value):.3f}" for value in values)
        (directory / f"{number:04}.txt").write_text(f"{line} {int(values[:3].argmax())}\n")


@pytest.mark.parametrize(
    ("name", "steps", "share"),
    [
        pytest.param("resnet", 60, 0.8, marks=pytest.mark.quality),
        pytest.param("forecaster", 150, 0.8, marks=pytest.mark.quality),
        pytest.param("gpt", 50, 0.8, marks=pytest.mark.quality),
        ("growing_directory", 60, 0.8),
    ],
)
def test_example_learns(name: str, steps: int, share: float, tmp_path: Path) -> None:
    node = TaskSession(
        TrainerSettings(spec(name), shard_index=0, shard_count=2, init_seed=7), tmp_path
    )
    before = node.evaluate().test_loss
    node.train(steps)
    assert node.evaluate().test_loss < share * before


def test_resnet_does_not_share_running_statistics() -> None:
    assert not [line for line in inspect_example("resnet").travels if "running" in line]


def test_examples_name_their_metrics() -> None:
    assert (inspect_example("forecaster").metric_name, inspect_example("gpt").metric_name) == (
        "mean error in degrees",
        "perplexity",
    )
    assert inspect_example("gpt").metric == pytest.approx(128, rel=0.3), (
        "an untrained model predicts all characters equally"
    )


def import_reviews(monkeypatch: pytest.MonkeyPatch, model: str) -> Any:
    """Import examples/tasks/reviews.py, or skip the test if the hub does not serve `model`."""
    pytest.importorskip("transformers")
    try:
        importlib.import_module("transformers").AutoConfig.from_pretrained(model)
    except OSError as error:
        pytest.skip(str(error))
    monkeypatch.syspath_prepend(EXAMPLES)
    return importlib.import_module("reviews")


@pytest.mark.third_party
def test_reviews_are_learned_without_gradients_and_load_into_the_original_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The labels contradict the prompt, so that the pretrained model has something to learn."""
    reviews = import_reviews(monkeypatch, "distilbert/distilroberta-base")
    texts = ["awful .", "i loved it ."] * 8
    monkeypatch.setattr(reviews, "read_reviews", lambda: (texts, torch.tensor([1, 0] * 8)))
    monkeypatch.setattr(reviews, "TEST_REVIEWS", 12)
    (tmp_path / "blobs").mkdir()
    settings = TrainerSettings(
        "reviews:make_task", mode="scalars", is_invited=True, author=bytes(32)
    )
    node = TaskSession(settings, tmp_path / "blobs")
    before = node.evaluate().test_loss
    node.train_locally(TakeSteps(0, 200))
    assert node.evaluate().test_loss < before / 2

    node.answer(SaveModel(tmp_path / "model.safetensors", {}))
    node.data.task.model.config.save_pretrained(tmp_path)
    whole = reviews.RobertaForMaskedLM.from_pretrained(tmp_path)
    model = node.data.task.model
    tokens = node.data.test.take([1]).inputs
    expected = whole(**tokens).logits[tokens["input_ids"] == model.mask][:, model.answers]
    torch.testing.assert_close(model(**tokens), expected, rtol=1e-4, atol=1e-3)


@pytest.mark.third_party
def test_lora_shares_only_the_adapters_and_learns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Uses a real model from the hub and a few synthetic sentences."""
    pytest.importorskip("peft")
    reviews = import_reviews(monkeypatch, "sentence-transformers/all-MiniLM-L6-v2")
    sides = {
        0: ("a dull film .", "awful and far too long .", "i was bored ."),
        1: ("a warm film .", "wise and very funny .", "i loved it ."),
    }
    sentences = [
        (f"{text} {index}", side)
        for index in range(100)
        for side, texts in sides.items()
        for text in texts
    ]
    monkeypatch.setattr(
        reviews,
        "read_reviews",
        lambda: ([text for text, _ in sentences], torch.tensor([side for _, side in sentences])),
    )
    seen = inspect_example("lora")
    assert seen.parameters < 50_000
    assert seen.frozen > 20_000_000
    node = TaskSession(
        TrainerSettings(spec("lora"), shard_index=0, shard_count=1, init_seed=7), tmp_path
    )
    node.train(20)
    assert (node.evaluate().test_metric or 0) > 0.9


def test_shakespeare_splits_by_speaker_and_evaluates_on_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Four speakers each have a distinct word. A fifth has too little text."""
    words = {"Ann": "abcd", "Bob": "efgh", "Cat": "ijkl", "Dan": "mnop"}
    speeches = [f"{name}:\n{word * 500}" for name, word in words.items()] * 2
    (tmp_path / "play.txt").write_text("\n\n".join([*speeches, "Eve:\nwxyz"]))
    with pytest.raises(ConfigError, match="set TEXT"):
        load_task(spec("shakespeare"))(Shard())
    monkeypatch.setenv("TEXT", str(tmp_path / "play.txt"))

    tasks = [load_task(spec("shakespeare"))(Shard(index, 4, by="owners")) for index in range(4)]
    letters = {"".join(sorted(map(chr, task.train_data[0].unique()))).strip() for task in tasks}
    assert letters == {*words.values()}
    assert len({bytes(task.test_data[0].byte().numpy()) for task in tasks}) == 1
    assert {*"".join(words.values())} <= {*map(chr, tasks[0].test_data[1])}

    node = TaskSession(
        TrainerSettings(spec("shakespeare"), shard_index=0, shard_count=1, init_seed=7), tmp_path
    )
    node.train(60)
    accuracy = node.evaluate().test_metric
    assert accuracy is not None
    assert accuracy > 0.9


def test_trains_on_new_files_and_reports_a_broken_file(measurements: Path, tmp_path: Path) -> None:
    node = TaskSession(
        TrainerSettings(spec("growing_directory"), shard_index=0, shard_count=1, init_seed=7),
        tmp_path,
    )
    first = node.train(5).samples
    write(measurements, range(40, 80))
    (measurements / "0081.txt").write_text("1 2")
    later = node.train(20)
    assert later.samples > first + 20
    assert "has shapes (1,) and () where others have (4,) and ()" in later.trouble
