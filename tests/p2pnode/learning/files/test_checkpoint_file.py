"""Checkpoints: training resumes bit for bit, and a damaged file loads nothing."""

import json
import os
import random
from hashlib import sha256
from itertools import count
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from p2pnode.errors import ErrorCode
from p2pnode.ipc.messages import RestoreSum, TrainerSettings
from p2pnode.learning.files.packing import UnwritableError, pack_value, unpack_value
from p2pnode.protocols.api.jobs import Apply, TakeSteps
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.protocols.wire.merkle import Tree
from p2pnode.storage.safetensors import extract, read_header
from p2pnode.tasks.runner.session import TaskSession
from p2pnode.tasks.samples import Shuffled
from tests.support.errors import raises
from tests.support.learners import merge_blobs
from tests.support.schemas import plain_bytes

TASKS = (
    "digits",
    *(
        f"tests.support.tasks:{name}"
        for name in ("sgd", "adam", "adamw", "lbfgs", "bfloat", "augmented")
    ),
)
CUTS = int(os.environ.get("P2PNODE_CHECKPOINT_CUTS", "12"))
ME, OTHER = (log_id(PeerId(letter * 32), 0) for letter in (b"m", b"o"))


def learner(directory: Path, task: str, resume: Path | None = None, **more: object) -> TaskSession:
    (directory / "blobs").mkdir(parents=True, exist_ok=True)
    chosen = {"init_seed": 7, "swarm": bytes(16), "author": ME[:32], **more}
    return TaskSession(TrainerSettings(task, resume=resume, **chosen), directory / "blobs")  # type: ignore[arg-type]


def scramble(seed: int = 0) -> None:
    """Change the state as if this were another process."""
    for draw in (torch.manual_seed, np.random.seed, random.seed):
        draw(seed)  # type: ignore[operator]


def everything(node: TaskSession) -> dict[str, object]:
    """Return all state that the next step depends on, as bytes where possible."""
    found: dict[str, object] = {"steps": node.local.steps}
    for name, trainer in (("own", node.local), ("alone", node.baseline)):
        if trainer is None:
            continue
        for key, value in tensors.state_of(trainer.model).items():
            found[f"{name} {key}"] = raw(value)
        held: dict[str, torch.Tensor] = {}
        found[f"{name} order"] = trainer.feed.position()
        found[f"{name} optimizer"] = json.dumps(
            pack_value(trainer.optimizer.state_dict(), "t", held)
        )
        found |= {f"{name} {key}": raw(value) for key, value in held.items()}
    found["torch"] = raw(torch.get_rng_state())
    found["numpy"] = str(np.random.get_state())
    found["python"] = random.getstate()
    found["shard"] = node.data.shard.rng.bit_generator.state
    if node.learner.has_ledger:
        found["sum"] = node.learner.model.digest
        found["counts"] = dict(node.learner.model.counts)
    return found


def raw(value: torch.Tensor) -> bytes:
    return bytes(value.detach().contiguous().reshape(-1).view(torch.uint8).numpy().data)


def act(node: TaskSession, plan: list[int], peer: Path) -> None:
    """Run the given number of local steps, or a merge for 0."""
    for steps in plan:
        if steps:
            node.train(steps)
        else:
            merge_blobs(node, 2.0, [(Tree.of(peer.read_bytes()).digest, peer, 1.0)])


plans = st.lists(st.integers(0, 4), min_size=2, max_size=6)
numbers = count()


@pytest.mark.long
# Failures are small.
@settings(
    max_examples=CUTS, deadline=None, database=None, derandomize=True, phases=(Phase.generate,)
)
@given(task=st.sampled_from(TASKS), before=plans, after=plans, alone=st.booleans())
# The merges after the checkpoint are weighted by the history of those before it.
@example(task="tests.support.tasks:augmented", before=[0, 3, 4], after=[0, 0, 1, 2, 4], alone=True)
def test_resumed_training_equals_uninterrupted_training(
    tmp_path_factory: pytest.TempPathFactory,
    task: str,
    before: list[int],
    after: list[int],
    alone: bool,
) -> None:
    directory = tmp_path_factory.mktemp("cut")
    peer = directory / "peer"
    scramble()
    other = learner(directory / "other", task, shard_index=1, shard_count=2)
    peer.write_bytes(
        plain_bytes(
            other.offered.schema,
            tensors.state_of(
                other.local.model, {spec.name for spec in other.offered.schema.tensors}
            ),
        )
    )
    common = {"evaluate_alone": alone, "shard_count": 2}
    straight = learner(directory / "straight", task, **common)
    act(straight, before, peer)
    straight.evaluate()  # The baseline model catches up.
    state = straight.data.shard.rng.bit_generator.state
    straight.checkpoint(directory / "c.safetensors", {})
    assert straight.data.shard.rng.bit_generator.state == state, "a checkpoint changes nothing"
    again_generators = torch.get_rng_state(), np.random.get_state(), random.getstate()
    act(straight, after, peer)
    straight.evaluate()
    expected = everything(straight)
    scramble(1)
    again = learner(directory / "again", task, directory / "c.safetensors", **common)
    assert torch.equal(torch.get_rng_state(), again_generators[0])
    act(again, after, peer)
    again.evaluate()
    found = everything(again)
    wrong = [key for key in expected if expected[key] != found.get(key)]
    assert not wrong
    assert again.warnings == []


def test_resumed_scalars_training_equals_uninterrupted_training(tmp_path: Path) -> None:
    """This includes the order of mini-batches."""
    foreign = EntryRange(OTHER, 0, bytes(i % 127 + 1 for i in range(90)))

    def second_half(node: TaskSession) -> None:
        node.answer(Apply((foreign,)))
        num_entries = node.learner.model.counts[ME]
        for _ in range(3):
            node.train_locally(TakeSteps(num_entries, 4))
            num_entries += 4

    straight = learner(tmp_path / "straight", "tests.support.tasks:sgd", mode="scalars")
    straight.answer(RestoreSum(None, ()))
    codes = straight.train_locally(TakeSteps(0, 6)).codes
    straight.checkpoint(tmp_path / "c.safetensors", {})
    second_half(straight)
    expected = everything(straight)
    scramble(1)
    again = learner(
        tmp_path / "again", "tests.support.tasks:sgd", tmp_path / "c.safetensors", mode="scalars"
    )
    again.answer(RestoreSum(None, ()))
    again.answer(Apply((EntryRange(ME, 0, codes),)))
    second_half(again)
    found = everything(again)
    assert [key for key in expected if expected[key] != found.get(key)] == []


def test_checkpoint_holds_model_optimizer_rng_and_metadata(tmp_path: Path) -> None:
    node = learner(tmp_path, "tests.support.tasks:adam", evaluate_alone=True)
    node.train(7)
    node.evaluate()
    path = tmp_path / "00000001.safetensors"
    result = node.checkpoint(path, {"sequence": "5", "age": "9"})
    data = path.read_bytes()
    assert (result.sha256, result.size, result.steps, result.warnings) == (
        sha256(data).digest(),
        len(data),
        7,
        (),
    )
    with safe_open(path, framework="pt") as file:
        metadata = file.metadata()
        names = set(file.keys())
    assert (metadata["sequence"], metadata["age"], metadata["steps"]) == ("5", "9", "7")
    assert metadata["schema"] == node.offered.schema.digest.hex()
    assert {f"model.{spec.name}" for spec in node.offered.schema.tensors} <= names
    assert {"rng.torch", "rng.numpy", "rng.python"} <= names
    # Step and three moments of six parameters.
    assert len([name for name in names if name.startswith("optimizer.")]) == 4 * 6
    assert sorted(path.name for path in tmp_path.iterdir()) == ["00000001.safetensors", "blobs"]
    stored = load_file(path)
    assert all(
        torch.equal(stored[f"model.{name}"], value)
        for name, value in tensors.state_of(node.local.model).items()
    )


def test_model_can_be_extracted_from_checkpoint(tmp_path: Path) -> None:
    node = learner(tmp_path, "tests.support.tasks:bfloat")
    node.train(3)
    node.checkpoint(tmp_path / "c.safetensors", {})
    size = extract(tmp_path / "c.safetensors", ["model."], tmp_path / "m.safetensors", {"age": "3"})
    assert size == (tmp_path / "m.safetensors").stat().st_size
    model = dict(tensors.named_tensors(node.local.model))  # With both names of a tied weight.
    del model["2.bias"]  # Frozen, so the task provides it.
    stored = load_file(tmp_path / "m.safetensors")
    assert stored.keys() == model.keys()
    assert all(torch.equal(stored[name], value) for name, value in model.items())
    assert read_header(tmp_path / "m.safetensors").metadata == {"age": "3"}
    with pytest.raises(ValueError, match="no 'nothing"):
        extract(tmp_path / "c.safetensors", ["nothing."], tmp_path / "n.safetensors", {})


def test_damaged_or_foreign_checkpoint_is_refused(tmp_path: Path) -> None:
    node = learner(tmp_path, "tests.support.tasks:adam")
    node.train(3)
    path = tmp_path / "c.safetensors"
    node.checkpoint(path, {})
    good = path.read_bytes()
    header = json.loads(good[8 : 8 + int.from_bytes(good[:8], "little")])
    state = json.loads(header["__metadata__"]["state"])

    def with_state(change: dict[str, object]) -> bytes:
        header["__metadata__"]["state"] = json.dumps({**state, **change})
        text = json.dumps(header).encode()
        text += b" " * (-len(text) % 8)
        return (
            len(text).to_bytes(8, "little") + text + good[8 + int.from_bytes(good[:8], "little") :]
        )

    for damaged in (
        b"",
        good[:7],
        good[:-1],
        good + b"\0",
        b"\xff" * 64,
        good[: len(good) // 2],
        with_state({"model": None}),
        with_state({"model": {**state["model"], "steps": "many"}}),
        with_state(
            {"model": {**state["model"], "order": {"count": 45, "size": 8, "rng": {}, "at": 8}}}
        ),
        with_state({"generators": {}}),
        with_state({"generators": {**state["generators"], "numpy": ["PCG", 0, 0, 0.0]}}),
    ):
        path.write_bytes(damaged)
        with raises(ErrorCode.DAMAGED_FILE, str(path)) as caught:
            learner(tmp_path / "again", "tests.support.tasks:adam", path)
        assert "\n" not in caught.value.headline
    path.write_bytes(good)
    with raises(ErrorCode.CHECKPOINT_MISMATCH, str(path)):
        learner(tmp_path / "again", "digits", path)
    assert learner(tmp_path / "again", "tests.support.tasks:adam", path).local.steps == 3


def test_unserializable_optimizer_is_reset_with_a_warning(tmp_path: Path) -> None:
    node = learner(tmp_path, "tests.support.tasks:secretive")
    node.train(3)
    result = node.checkpoint(tmp_path / "c.safetensors", {})
    assert result.warnings == (
        "the optimizer's state can't be saved (it holds a object); it will be reset "
        "after a restart",
    )
    again = learner(tmp_path / "again", "tests.support.tasks:secretive", tmp_path / "c.safetensors")
    assert again.local.steps == 3
    assert again.offered.tree.digest == node.offered.tree.digest
    assert not again.local.optimizer.state


def test_edited_optimizer_settings_override_checkpoint(tmp_path: Path) -> None:
    """An edited learning rate takes effect, and an optimizer of another type starts over."""
    node = learner(tmp_path, "tests.support.tasks:sgd")
    node.train(3)
    node.local.optimizer.param_groups[0]["momentum"] = 0.7  # as a schedule does while it runs
    node.checkpoint(tmp_path / "c.safetensors", {})
    slower = learner(tmp_path / "a", "tests.support.tasks:slower_sgd", tmp_path / "c.safetensors")
    group = slower.local.optimizer.param_groups[0]
    assert (group["lr"], group["momentum"], len(slower.local.optimizer.state)) == (0.01, 0.7, 6)
    adam = learner(tmp_path / "d", "tests.support.tasks:adam")
    adam.train(2)
    adam.local.optimizer.param_groups[0]["lr"] = 0.5
    adam.checkpoint(tmp_path / "e.safetensors", {})
    changed = learner(
        tmp_path / "f", "tests.support.tasks:adam_with_other_betas", tmp_path / "e.safetensors"
    )
    group = changed.local.optimizer.param_groups[0]
    assert (group["betas"], group["lr"], changed.warnings) == ((0.5, 0.9), 0.5, [])
    other = learner(tmp_path / "b", "tests.support.tasks:adam", tmp_path / "c.safetensors")
    assert other.warnings == [
        "the task's optimizer has changed (it was torch.optim.sgd.SGD); resetting its state"
    ]
    assert (other.local.steps, len(other.local.optimizer.state)) == (3, 0)


def test_values_survive_as_json() -> None:
    held: dict[str, torch.Tensor] = {}
    value = {
        0: {"step": torch.tensor(3.0), "al": [None, torch.ones(2), 0.1 + 0.2]},
        "betas": (0.9, 1e-300, float("inf")),
        "on": True,
    }
    tree = json.loads(json.dumps(pack_value(value, "t", held)))
    found = unpack_value(tree, held.__getitem__)
    assert str(found) == str(value)
    for strange in ({1, 2}, object(), torch.ones(2).to_sparse(), np.float64(1), lambda: 0):
        with pytest.raises(UnwritableError):
            pack_value([strange], "t", {})
    for wrong in (["set", 1], [], {"a": 1}, [["tensor"]]):
        with pytest.raises(ValueError, match="unknown value"):
            unpack_value(wrong, held.__getitem__)


@given(size=st.integers(1, 9), total=st.integers(1, 20), taken=st.integers(0, 30))
@settings(max_examples=50, deadline=None, database=None)
def test_sample_order_resumes_at_saved_position(size: int, total: int, taken: int) -> None:
    order = Shuffled(total, size, np.random.default_rng(4))
    for _ in range(taken):
        next(order)
    position = json.loads(json.dumps(order.position()))
    other = Shuffled(total, size, np.random.default_rng(99))
    assert other.go_to(position)
    assert [next(order).tolist() for _ in range(9)] == [next(other).tolist() for _ in range(9)]
    assert total == 1 or not Shuffled(total - 1, size, np.random.default_rng(4)).go_to(position), (
        "some of it is gone"
    )
    more = Shuffled(total + size, size, np.random.default_rng(4))
    assert more.go_to(position), "there are more samples now: the epoch goes on as it began"


def test_restart_uses_latest_model_and_checkpointed_optimizer(
    tmp_path: Path,
) -> None:
    node = learner(tmp_path, "tests.support.tasks:adam")
    node.train(5)
    path = tmp_path / "c.safetensors"
    node.checkpoint(path, {})
    moments = {
        key: raw(value["exp_avg"])
        for key, value in node.local.optimizer.state_dict()["state"].items()
    }
    node.train(4)
    blob = node.offered.directory / node.offered.tree.digest.hex()
    asked = TrainerSettings("tests.support.tasks:adam", init_seed=7, resume=path)
    again = TaskSession(asked, node.offered.directory, last=(blob, 9))
    assert (again.local.steps, again.offered.tree.digest, again.warnings) == (
        9,
        node.offered.tree.digest,
        [],
    )
    assert {
        key: raw(value["exp_avg"])
        for key, value in again.local.optimizer.state_dict()["state"].items()
    } == moments
    assert again.local.feed.position() == node.local.feed.position(), "no sample comes twice"
    good = path.read_bytes()
    state = good.replace(b'\\"steps\\":5', b'\\"stepz\\":5')
    assert state != good
    path.write_bytes(state)
    assert "can't be read" in TaskSession(asked, node.offered.directory, last=(blob, 9)).warnings[0]
    path.write_bytes(b"junk")
    third = TaskSession(asked, node.offered.directory, last=(blob, 9))
    assert (third.local.steps, third.offered.tree.digest) == (
        9,
        node.offered.tree.digest,
    )
    assert "can't be read" in third.warnings[0]


def test_checkpoint_without_optional_state_loads(tmp_path: Path) -> None:
    """An upgrade must not lose the model."""
    node = learner(tmp_path, "tests.support.tasks:adam")
    node.train(3)
    node.checkpoint(tmp_path / "c.safetensors", {})
    with safe_open(tmp_path / "c.safetensors", framework="pt") as file:
        metadata = file.metadata()
    state = json.loads(metadata["state"])
    del (
        state["model"]["left_out"],
        state["model"]["optimizer"]["scale"],
    )
    save_file(
        load_file(tmp_path / "c.safetensors"),
        tmp_path / "old.safetensors",
        metadata | {"state": json.dumps(state)},
    )
    again = learner(tmp_path / "again", "tests.support.tasks:adam", tmp_path / "old.safetensors")
    assert (again.local.steps, again.warnings) == (3, [])
