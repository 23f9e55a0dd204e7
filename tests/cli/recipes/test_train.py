"""`p2pnode train` with real processes."""

import json
import random
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from p2pnode.errors import ErrorCode
from p2pnode.recipes.manifest import read_manifest
from p2pnode.recipes.optimization import TRAINING_ROUNDS
from p2pnode.recipes.session import BEST_FILE
from p2pnode.storage.runs import read_runs
from tests.support.commands import command
from tests.support.errors import printed_code
from tests.support.processes import P2PNODE, environment
from tests.support.waiting import COME_S, wait_for

LOOPBACK = ("--set=listen=/ip4/127.0.0.1/tcp/0", "--set=mdns=false", "--set=upnp=false")


def write_site(directory: Path, name: str, ages: range, rows: int) -> None:
    """Write a table in which the young and the old are sick. Each site sees only one group."""
    generator = random.Random(name)
    lines = ["age,weight,outcome"]
    for age in generator.choices(ages, k=rows):
        lines.append(f"{age},{generator.gauss(75, 9):.1f},{'well' if 35 < age < 65 else 'sick'}")
    (directory / f"{name}.csv").write_text("\n".join(lines))


def words(directory: Path, name: str, *arguments: str) -> list[str]:
    data = name if (directory / name).is_dir() else f"{name}.csv"
    return [*P2PNODE, "train", *arguments, data, "--name", name, *LOOPBACK]


def run_to_end(directory: Path, name: str, *arguments: str) -> dict[str, Any]:
    done = subprocess.run(
        [*words(directory, name, *arguments), "--json"],
        cwd=directory,
        env=environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return dict(json.loads(done.stdout))


@contextmanager
def running(
    directory: Path, name: str, *arguments: str, is_interrupted: bool = False
) -> Iterator[Path]:
    """Yield the log of a member. Then wait until it has finished, or interrupt it."""
    log = directory / f"{name}.log"
    with (
        log.open("w") as file,
        subprocess.Popen(
            words(directory, name, *arguments),
            cwd=directory,
            env=environment(),
            stdout=file,
            stderr=file,
        ) as process,
    ):
        try:
            yield log
            if not is_interrupted:
                process.wait(3 * COME_S)
        finally:
            process.terminate()
    assert bool(process.returncode) == is_interrupted, log.read_text()


def partner_arguments(log: Path) -> list[str]:
    """Return the arguments of the command that the log offers to other members."""
    wait_for(lambda: "theirs.csv" in log.read_text(), f"a command in {log}", timeout_s=3 * COME_S)
    return log.read_text().partition("\np2pnode train ")[2].partition("theirs.csv")[0].split()


def weights(directory: Path, name: str) -> bytes:
    return (directory / f"{name}-model" / "model.safetensors").read_bytes()


@pytest.mark.smoke
@pytest.mark.long
@pytest.mark.skipif(not find_spec("lightgbm"), reason="needs the extra `train`")
def test_members_that_train_evaluate_or_continue_end_with_one_model(tmp_path: Path) -> None:
    write_site(tmp_path, "ann", range(20, 55), rows=300)
    write_site(tmp_path, "bob", range(45, 80), rows=150)
    write_site(tmp_path, "eve", range(20, 80), rows=200)
    with running(tmp_path, "ann", "--label", "outcome", "--members", "3") as log:
        [invitation] = partner_arguments(log)
        with running(tmp_path, "eve", invitation, "--evaluate-only") as eve_log:
            bob = run_to_end(tmp_path, "bob", invitation)
    assert weights(tmp_path, "ann") == weights(tmp_path, "bob") == weights(tmp_path, "eve")
    scores = {score["name"]: score for score in bob["scores"]}
    counts = {name: score["count"] for name, score in scores.items()}
    assert counts == pytest.approx({"bob": 30, "ann": 60, "eve": 200, "pooled": 290}, rel=0.3)
    assert bob["comparison"]["count"] == counts["bob"]
    assert counts["pooled"] == counts["ann"] + counts["bob"] + counts["eve"]
    assert scores["eve"]["metrics"]["accuracy"] > 0.85  # Either site alone gets 0.75.
    assert sorted(read_manifest(tmp_path / "eve-model")["members"]) == ["ann", "bob"]
    assert "warning" not in log.read_text().partition("waiting until")[2] + eve_log.read_text()

    first_weights = weights(tmp_path, "bob")
    table = tmp_path / "bob.csv"
    # Without anything new to learn, the first model would remain the best.
    table.write_text(re.sub(r"(?m)^(5[5-9]|6\d)(,.*,)well$", r"\1\2sick", table.read_text()))
    with running(tmp_path, "ann", "--continue"):
        run_to_end(tmp_path, "bob", invitation, "--continue")
    assert weights(tmp_path, "ann") == weights(tmp_path, "bob") != first_weights
    for name in ("ann", "bob"):
        [kept] = tmp_path.glob(f"{name}-model/previous/*/model.safetensors")
        assert kept.read_bytes() == first_weights
        first, second = read_runs(tmp_path / f"{name}-model/node")
        assert first.id != second.id

    changed = command("train", "ann.csv", "--label", "age", "--continue", cwd=tmp_path)
    assert printed_code(changed.stderr) is ErrorCode.CONFLICTING_SETTINGS


@pytest.mark.third_party
@pytest.mark.skipif(not find_spec("lightgbm"), reason="needs the extra `train`")
def test_interrupted_run_resumes_and_its_invitation_serves_the_next_run(tmp_path: Path) -> None:
    write_site(tmp_path, "ann", range(20, 55), rows=300)
    write_site(tmp_path, "bob", range(45, 80), rows=150)
    with running(tmp_path, "ann", "--label", "outcome", "--members", "2") as log:
        [invitation] = partner_arguments(log)
        with running(tmp_path, "bob", invitation, is_interrupted=True):
            wait_for(
                lambda: any(tmp_path.glob(f"bob-model/node/runs/*/{BEST_FILE}")),
                "the first round",
                timeout_s=3 * COME_S,
            )
        [interrupted] = read_runs(tmp_path / "bob-model/node")
        assert not interrupted.is_finished
        run_to_end(tmp_path, "bob", invitation)
    first_weights = weights(tmp_path, "bob")
    assert weights(tmp_path, "ann") == first_weights

    with running(tmp_path, "ann", "--label", "age"):  # She waits for Bob, as last time.
        bob = run_to_end(tmp_path, "bob", invitation)
    assert bob["comparison"]["metric"] == "squared error"
    assert weights(tmp_path, "ann") == weights(tmp_path, "bob")
    assert (tmp_path / "bob-model/previous/1/model.safetensors").read_bytes() == first_weights
    for name in ("ann", "bob"):
        first, second = read_runs(tmp_path / f"{name}-model/node")
        assert first.id == interrupted.id != second.id
        assert (first.is_finished, second.is_finished) == (True, True)

    alone = run_to_end(tmp_path, "ann", "--label", "age", "--members", "1")
    assert Path(alone["model"]).name == "alone"
    assert weights(tmp_path, "ann") == weights(tmp_path, "bob"), "the joint model stays"


@pytest.mark.third_party
@pytest.mark.skipif(not find_spec("lightgbm"), reason="needs the extra `train`")
def test_shared_model_survives_an_interrupted_comparison(tmp_path: Path) -> None:
    write_site(tmp_path, "ann", range(20, 80), rows=300)
    with subprocess.Popen(
        words(tmp_path, "ann", "--label", "outcome", "--members", "1"),
        cwd=tmp_path,
        env=environment(),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stderr is not None
        assert any("training on your data alone" in line for line in process.stderr)
        process.kill()
    predicted = command("predict", "ann-model", "ann.csv", cwd=tmp_path)
    assert predicted.returncode == 0, predicted.stderr


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["ours.csv", "theirs.csv"], ErrorCode.INVALID_VALUE),
        ([".", "--label", "outcome"], ErrorCode.UNREADABLE_FILE),
        (["ours.csv", "--evaluate-only"], ErrorCode.CONFLICTING_SETTINGS),
        (["ours.csv", "--set", "private.epsilon=8"], ErrorCode.UNUSED_SETTING),
    ],
)
def test_unusable_flags_are_refused_before_anything_is_written(
    tmp_path: Path, arguments: list[str], code: ErrorCode
) -> None:
    done = command("train", *arguments, cwd=tmp_path)
    assert (done.returncode, printed_code(done.stderr)) == (2, code)
    assert not list(tmp_path.iterdir())


@pytest.mark.third_party
@pytest.mark.skipif(not find_spec("lightgbm"), reason="needs the extra `train`")
def test_sites_too_small_to_publish_scores_train_and_are_credited(tmp_path: Path) -> None:
    for name, first in (("ann", 0), ("bob", 1)):
        rows = [f"{dose}.5,{21 * dose}" for dose in range(first, 24, 2)]
        (tmp_path / f"{name}.csv").write_text("\n".join(["dose,effect", *rows]))
    with running(tmp_path, "ann", "--label", "effect", "--members", "2", "--run", "pilot") as log:
        bob = run_to_end(tmp_path, "bob", *partner_arguments(log))
    assert bob["rounds"] == TRAINING_ROUNDS
    assert [(score["name"], score["count"]) for score in bob["scores"]] == [("bob", 0)]
    assert sorted(read_manifest(tmp_path / "bob-model")["members"]) == ["ann", "bob"]
    assert [run.name for run in read_runs(tmp_path / "bob-model/node")] == ["pilot"]
