"""`p2pnode train` on tables, with real processes."""

from __future__ import annotations

import json
import random
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from p2pnode.errors import ErrorCode
from tests.support.commands import command
from tests.support.errors import printed_code
from tests.support.processes import P2PNODE, environment
from tests.support.waiting import COME_S, wait_for

LOOPBACK = ("--set=listen=/ip4/127.0.0.1/tcp/0", "--set=mdns=false", "--set=upnp=false")


def write_site(directory: Path, name: str, ages: range, rows: int) -> None:
    """The young and the old are sick, which no site with only one of them can learn."""
    generator = random.Random(name)
    lines = ["age,weight,outcome"]
    for age in generator.choices(ages, k=rows):
        lines.append(f"{age},{generator.gauss(75, 9):.1f},{'well' if 35 < age < 65 else 'sick'}")
    (directory / f"{name}.csv").write_text("\n".join(lines))


def words(name: str, *arguments: str) -> list[str]:
    return [*P2PNODE, "train", *arguments, f"{name}.csv", "--name", name, *LOOPBACK]


def run_to_end(directory: Path, name: str, *arguments: str) -> dict[str, Any]:
    done = subprocess.run(
        [*words(name, *arguments), "--no-stay", "--json"],
        cwd=directory,
        env=environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return dict(json.loads(done.stdout))


@contextmanager
def staying(directory: Path, name: str, *arguments: str) -> Iterator[Path]:
    log = directory / f"{name}.log"
    with (
        log.open("w") as file,
        subprocess.Popen(
            words(name, *arguments), cwd=directory, env=environment(), stdout=file, stderr=file
        ) as process,
    ):
        try:
            yield log
        finally:
            process.terminate()
    assert process.returncode == 0, log.read_text()


def wait_for_text(log: Path, text: str) -> None:
    wait_for(lambda: text in log.read_text(), f"{text!r} in {log}", timeout_s=3 * COME_S)


def weights(directory: Path, name: str) -> bytes:
    return (directory / f"{name}-model" / "model.safetensors").read_bytes()


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.skipif(not all(map(find_spec, ("pandas", "onnx"))), reason="needs the extra `train`")
def test_members_that_train_evaluate_or_resume_end_with_one_model(tmp_path: Path) -> None:
    write_site(tmp_path, "ann", range(20, 55), rows=300)
    write_site(tmp_path, "bob", range(45, 80), rows=150)
    write_site(tmp_path, "eve", range(20, 80), rows=200)
    with staying(tmp_path, "ann", "--label", "outcome", "--members", "2") as log:
        wait_for_text(log, "theirs.csv")
        invitation = log.read_text().partition("\np2pnode train ")[2].split()[0]
        bob = run_to_end(tmp_path, "bob", invitation)
        wait_for_text(log, "safe to quit")
        assert weights(tmp_path, "ann") == weights(tmp_path, "bob")
        counts = {score["name"]: score["count"] for score in bob["scores"]}
        assert counts == {"bob": 30, "ann": 60, "pooled": 90}
        assert bob["comparison"]["count"] == 30

        eve = run_to_end(tmp_path, "eve", invitation, "--evaluate-only")
        assert weights(tmp_path, "eve") == weights(tmp_path, "bob")
        assert (eve["steps"], eve["scores"][0]["count"]) == (0, 200)
        assert eve["scores"][0]["metrics"]["accuracy"] > 0.85  # Either site alone gets 0.75.
        wait_for_text(log, "\n  eve ")
        wait_for(lambda: "safe to quit" in log.read_text().splitlines()[-1], "the new table")

    assert run_to_end(tmp_path, "ann")["steps"] == bob["steps"]
    assert weights(tmp_path, "ann") == weights(tmp_path, "bob")
    changed = command("train", "ann.csv", "--label", "age", cwd=tmp_path)
    assert printed_code(changed.stderr) is ErrorCode.CONFLICTING_SETTINGS


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["ours.csv", "theirs.csv"], ErrorCode.INVALID_VALUE),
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
