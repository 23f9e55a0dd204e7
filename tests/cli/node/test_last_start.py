"""Flags apply to one start only. Omitting them in the next start causes a warning."""

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from p2pnode.config.config import Config
from p2pnode.config.loading import CONFIG_FILE, load
from p2pnode.node.persistence.last_start import dropped_settings, save_start_settings
from p2pnode.storage.directory import LAST_START_FILE
from tests.support.commands import command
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
