"""Flags apply to one start only. The restart command repeats them, and omitting them warns."""

import os
import shlex
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pnode.config.config import Config
from p2pnode.config.loading import CONFIG_FILE, load
from p2pnode.config.privacy import Private
from p2pnode.errors import NotRunning
from p2pnode.monitoring.client import fetch_status
from p2pnode.storage.directory import LAST_START_FILE
from p2pnode.storage.last_start import dropped_settings, save_start_settings
from tests.support.commands import command
from tests.support.daemons import TASK
from tests.support.processes import plain_daemon, state_of
from tests.support.waiting import wait_for

QUIET = ("--listen", "/ip4/127.0.0.1/tcp/0")


def test_lists_dropped_settings_as_toml_lines(tmp_path: Path) -> None:
    plain = Config(data_dir=tmp_path)
    assert dropped_settings(plain) == []
    settings = replace(
        plain,
        shard_count=2,
        shard_index=1,
        data_cap="2 GB",
        listen=("/ip4/127.0.0.1/tcp/0",),
        name="bob",
    )
    save_start_settings(settings)
    assert dropped_settings(settings) == []
    assert dropped_settings(replace(settings, data_cap="3 GB")) == [], (
        "a changed value is not a dropped setting"
    )
    lines = dropped_settings(plain)
    assert tomllib.loads("\n".join(lines)) == {
        "name": "bob",
        "listen": ["/ip4/127.0.0.1/tcp/0"],
        "data_cap": "2 GB",
        "shard_index": 1,
        "shard_count": 2,
    }
    (tmp_path / CONFIG_FILE).write_text("\n".join(lines))
    assert dropped_settings(load({"data_dir": tmp_path}, {})) == []


def test_swarm_mode_does_not_count_as_dropped(tmp_path: Path) -> None:
    """The exception is an open swarm, which has no keys that record its mode."""
    save_start_settings(Config(data_dir=tmp_path, mode="modest"))
    assert dropped_settings(Config(data_dir=tmp_path)) == []
    save_start_settings(Config(data_dir=tmp_path, mode="modest", open=True))
    assert dropped_settings(Config(data_dir=tmp_path, open=True)) == ['mode = "modest"']


@pytest.mark.parametrize("text", ["", "[]", "3", "{", '{"data_cap": 3}'])
def test_ignores_damaged_last_start_file(tmp_path: Path, text: str) -> None:
    (tmp_path / LAST_START_FILE).write_text(text)
    assert len(dropped_settings(Config(data_dir=tmp_path))) <= 1
    save_start_settings(Config(data_dir=tmp_path / "nowhere"))


@pytest.mark.long
def test_warns_about_flags_missing_from_second_start(tmp_path: Path) -> None:
    save_start_settings(Config(data_dir=tmp_path, shard_count=2))
    with plain_daemon("--data-dir", tmp_path, *QUIET, "--set", "data_cap=2 GB") as daemon:
        wait_for(lambda: state_of(tmp_path) == "running", "a running node")
        assert command("stop", "--data-dir", tmp_path).returncode == 0
        log = daemon.communicate()[1]
    assert "shard_count = 2" in log, log
    lines = dropped_settings(Config(data_dir=tmp_path))
    assert any("data_cap" in line for line in lines), (
        "the next start would warn about this start's flags"
    )
    assert not any("mode" in line for line in lines), "the mode was resolved, not passed as a flag"


def suggested_flags(directory: Path) -> list[str]:
    """Return the flags of the `run` command that `status` prints for a stopped node."""
    with pytest.raises(NotRunning) as error:
        fetch_status(directory)
    _, line, _ = str(error.value).split("`")
    return shlex.split(line.removeprefix("p2pnode run"))


@pytest.mark.realtime
@pytest.mark.parametrize(
    "settings",
    [
        {"name": "bob's pi", "shard_index": 1, "shard_count": 3, "task": TASK},
        {"mdns": False, "cycle_s": 0.5, "listen": ("/ip4/127.0.0.1/tcp/1", "/ip6/::1/tcp/2")},
        {"private": Private(epsilon=8.0, delta=1e-5), "refit": False, "data_cap": "2 GB"},
        {"open": True, "swarm": "garden", "mode": "modest", "trainers": 3},
    ],
)
def test_restart_command_repeats_the_settings(tmp_path: Path, settings: dict[str, Any]) -> None:
    config = Config(data_dir=tmp_path, **settings)
    save_start_settings(config)
    result = command("init", *suggested_flags(tmp_path))
    assert result.returncode == 0, result.stderr
    assert load({"data_dir": tmp_path}, {}) == config


@pytest.mark.realtime
def test_restart_command_leaves_the_config_file_its_settings(tmp_path: Path) -> None:
    file = tmp_path / CONFIG_FILE
    file.write_text('name = "ann"\nshard_count = 2')
    save_start_settings(Config(data_dir=tmp_path, name="bob", shard_count=2))
    assert suggested_flags(tmp_path)[2:] == ["--name", "bob"]

    started_at = (tmp_path / LAST_START_FILE).stat().st_mtime
    os.utime(file, (started_at + 1, started_at + 1))
    assert suggested_flags(tmp_path)[2:] == [], "a flag would undo the edit"

    file.write_text("not TOML")
    assert suggested_flags(tmp_path)[2:] == ["--shard-count", "2", "--name", "bob"]


@pytest.mark.realtime
def test_restart_command_has_no_password(tmp_path: Path) -> None:
    save_start_settings(Config(data_dir=tmp_path, metrics=("mlflow:http://ann:secret@localhost",)))
    assert suggested_flags(tmp_path) == ["--data-dir", str(tmp_path)]


@pytest.mark.long
def test_restart_command_keeps_the_name_and_the_shard(tmp_path: Path) -> None:
    flags = ["--data-dir", str(tmp_path), *QUIET, "--set", "mdns=false", "--set", "upnp=false"]
    flags += ["--name", "bob", "--shard-index", "1", "--shard-count", "2"]
    for _ in range(2):
        with plain_daemon(*flags) as daemon:
            wait_for(lambda: state_of(tmp_path) == "running", "a running node")
            assert fetch_status(tmp_path).name == "bob"
            daemon.terminate()
            assert "this start lacks" not in daemon.communicate()[1]
        assert "shard_index = 1" in dropped_settings(Config(data_dir=tmp_path))
        flags = suggested_flags(tmp_path)
