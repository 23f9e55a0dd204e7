"""Oversized, deeply nested and outdated TOML files get a quick and clear refusal."""

import os
import resource
import subprocess

import pytest

from p2pnode.config.loading import load
from p2pnode.config.retired import RETIRED_SCENARIO_KEYS, RETIRED_SETTINGS
from p2pnode.config.toml import FILE_BYTES_MAX
from p2pnode.errors import ErrorCode
from p2pnode.simulations.scenarios import loading as scenarios
from tests.support.errors import raises
from tests.support.processes import P2PNODE, environment

# A refusal needs far less. These caps end a process that parses without limits.
CPU_S_MAX = 30
MEMORY_BYTES_MAX = 2 << 30
HOSTILE = {
    "long key": "x" * 900_000 + " = 1",
    "dotted key": "a." * 400_000 + "a = 1",
    "many dotted keys": "".join(f"k{number}{'.a' * 990} = 1\n" for number in range(520)),
    "quoted dotted keys": "".join(f"k{number}{'."".a' * 450} = 1\n" for number in range(450)),
    "dotted table": "[" + "a." * 400_000 + "a]",
    "nested arrays": "join = " + "[" * 5000 + "]" * 5000,
    "arrays just too deep": "join = " + "[" * 17 + "]" * 17,
    "nested tables": "private = " + "{a = " * 5000 + "1" + "}" * 5000,
    "long number": "steps = " + "9" * 5000,
    "too large": "#" * (FILE_BYTES_MAX + 1),
}


def cap_resources():
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX))
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))


@pytest.mark.slow
@pytest.mark.parametrize("name", [*HOSTILE, "huge"])
def test_refuses_a_hostile_config_within_caps_on_memory_and_time(tmp_path, name):
    path = tmp_path / "in.toml"
    path.write_text(HOSTILE.get(name, ""), "utf-8")
    if name == "huge":
        os.truncate(path, 6 << 30)  # A sparse file.
    done = subprocess.run(
        [*P2PNODE, "status", "--config", path],
        env=environment(),
        preexec_fn=cap_resources,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 2
    assert f"[{ErrorCode.UNREADABLE_FILE}]" in done.stderr
    assert len(done.stderr) < 1000


@pytest.mark.parametrize("name", ["nested arrays", "too large"])
def test_a_scenario_has_the_same_limits(tmp_path, name):
    (tmp_path / "in.toml").write_text(HOSTILE[name], "utf-8")
    with raises(ErrorCode.UNREADABLE_FILE):
        scenarios.load(str(tmp_path / "in.toml"))


def test_a_scenario_may_state_its_version(tmp_path):
    path = tmp_path / "in.toml"
    path.write_text("version = 1\nnodes = 3", "utf-8")
    assert scenarios.load(str(path)).nodes == 3
    path.write_text("version = 2\nnodes = 3", "utf-8")
    with raises(ErrorCode.NEWER_VERSION):
        scenarios.load(str(path))


@pytest.mark.parametrize("key", RETIRED_SETTINGS)
def test_a_retired_setting_names_its_upgrade_step(tmp_path, key):
    (tmp_path / "config.toml").write_text(f"{key} = 1", "utf-8")
    with raises(ErrorCode.OLDER_VERSION) as caught:
        load({"data_dir": tmp_path}, {})
    assert caught.value.hints == (RETIRED_SETTINGS[key],)


@pytest.mark.parametrize("key", RETIRED_SCENARIO_KEYS)
def test_a_retired_scenario_key_names_its_upgrade_step(key):
    with raises(ErrorCode.OLDER_VERSION) as caught:
        scenarios.build({key: "auto"})
    assert caught.value.hints == (RETIRED_SCENARIO_KEYS[key],)
