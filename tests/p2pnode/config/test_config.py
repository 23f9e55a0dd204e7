"""Configuration: precedence, one-line errors, and a generated file that cannot go stale."""

import math
import subprocess
import sys
import tempfile
import tomllib
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.config.config import Config, config_key, default_data_dir
from p2pnode.config.invitation import encode
from p2pnode.config.loading import CONFIG_FILE, data_directory, load
from p2pnode.config.privacy import Private
from p2pnode.config.template import render_config_file
from p2pnode.errors import ConfigError, ErrorCode
from tests.support import letters
from tests.support.errors import raises
from tests.support.invitations import ONE

PEER = "12D3KooWPjceQrSwdWXPyLLeABRXmuqt69Rg3sBYbU1Nft9HyQ6X"
ADDRESS = f"/ip4/192.0.2.7/tcp/4001/p2p/{PEER}"
TEXTS = st.text(letters.VISIBLE, min_size=1, max_size=40)

SETTINGS: dict[str, st.SearchStrategy[Any]] = {
    "swarm": TEXTS,
    "name": TEXTS,
    "listen": st.lists(
        st.sampled_from(["/ip4/0.0.0.0/tcp/0", "/ip6/::/tcp/4001"]), min_size=1, max_size=3
    ).map(tuple),
    "join": st.lists(st.just(ADDRESS), max_size=3).map(tuple),
    "local_steps": st.integers(1, 1_000_000),
    "cycle_s": st.floats(0, 86_400),
    "merge_tolerance": st.floats(0, 1e6),
    "evaluate_alone": st.booleans(),
    "limits": st.sampled_from(["laptop", "edge"]),
    "mode": st.sampled_from(["auto", "models"]),
    "fan_out": st.integers(1, 32),
}


def text_of(value: Any) -> str:
    return ",".join(value) if isinstance(value, tuple) else str(value)


@pytest.fixture
def home(tmp_path: Path) -> dict[str, str]:
    return {"XDG_DATA_HOME": str(tmp_path)}


@given(st.fixed_dictionaries({}, optional=SETTINGS))
def test_rendered_file_round_trips(values: dict[str, Any]) -> None:
    config = Config(**values)
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(render_config_file(config))
        file.flush()
        assert replace(load({}, {}, Path(file.name)), data_dir=config.data_dir) == config


@given(
    st.fixed_dictionaries(
        {}, optional={k: v for k, v in SETTINGS.items() if k not in ("swarm", "name")}
    )
)
def test_environment_round_trips(values: dict[str, Any]) -> None:
    environ = {
        f"P2PNODE_{config_key(key).replace('.', '_').upper()}": text_of(value)
        for key, value in values.items()
    }
    config = load(environ={**environ, "XDG_DATA_HOME": "/nonexistent"})
    assert config == Config(**values, data_dir=Path("/nonexistent/p2pnode"))


def test_rendered_file_documents_every_key() -> None:
    text = render_config_file(Config())
    assert tomllib.loads(text) == {"version": 1}, "defaults stay commented out"
    for f in fields(Config):
        if f.name != "data_dir":
            assert f"# {config_key(f.name)} = " in text
            assert f.metadata["doc"].split()[0] in text
    assert tomllib.loads(text.replace("# swarm =", "swarm =")) == {"version": 1, "swarm": "default"}


def test_flags_override_environment_which_overrides_file(
    tmp_path: Path, home: dict[str, str]
) -> None:
    directory = tmp_path / "p2pnode"
    directory.mkdir()
    (directory / CONFIG_FILE).write_text(
        'swarm = "file"\nmodels.fan_out = 3\nlocal_steps = 7\ntask = "mine.py:make"\n'
    )
    config = load(
        {"swarm": "flag", "name": None},
        {**home, "P2PNODE_SWARM": "environment", "P2PNODE_MODELS_FAN_OUT": "5"},
    )
    assert (config.swarm, config.fan_out, config.local_steps) == ("flag", 5, 7)
    assert config.task == str(directory / "mine.py:make"), (
        "a path in a file is relative to the file"
    )
    assert config.data_dir == directory


def test_reads_invitation_from_file_environment_or_wrapped_text(
    tmp_path: Path, home: dict[str, str]
) -> None:
    text = encode(ONE)
    (tmp_path / "mail.txt").write_text(f"Here it is: {text}")
    (file := tmp_path / "p2pnode.toml").touch()
    for messages in (
        '"@mail.txt"',
        f'["{ADDRESS}", "@mail.txt"]',
        f"['''\n{text[:60]}\n{text[60:]}\n''']",
    ):
        file.write_text(f"join = {messages}")
        assert load(environ=home, file=file).join[-1] == text
    for messages in (
        f"@{tmp_path}/mail.txt",
        f"“{text}”",
        f"Hi, here it is, {text[:60]}\n{text[60:]}, until then",
    ):
        assert load(environ={**home, "P2PNODE_JOIN": messages}).join == (text,)
    assert load(environ={**home, "P2PNODE_JOIN": f"{text},{ADDRESS}"}).join == (text, ADDRESS)
    file.write_text('join = "@no.txt"')
    with raises(ErrorCode.UNREADABLE_FILE, "join") as caught:
        load(environ=home, file=file)
    assert "no.txt" in str(caught.value)
    assert data_directory(environ=home, file=file), "a running node can still be stopped"


@pytest.mark.parametrize("where", ["flags", "environ"])
def test_task_flag_is_relative_to_working_directory(
    where: str, tmp_path: Path, home: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same holds in the file that `init` writes, and in the last start's reported settings."""
    deep = tmp_path / ("d" * 200) / ("e" * 100)
    deep.mkdir(parents=True)
    monkeypatch.chdir(deep)
    flags, environ = (
        ({"task": "mine.py:make"}, home)
        if where == "flags"
        else ({}, {**home, "P2PNODE_TASK": "mine.py:make"})
    )
    config = load(flags, environ)
    assert config.task == f"{deep}/mine.py:make"
    (tmp_path / CONFIG_FILE).write_text(render_config_file(config))
    assert load({"data_dir": tmp_path}, home).task == config.task


def test_resolves_data_directory(tmp_path: Path) -> None:
    assert default_data_dir({"HOME": "/home/a"}) == Path("/home/a/.local/share/p2pnode")
    assert default_data_dir({"HOME": "/home/a", "XDG_DATA_HOME": "/x"}) == Path("/x/p2pnode")
    assert default_data_dir({"HOME": "/home/a", "XDG_DATA_HOME": "not/absolute"}) == Path(
        "/home/a/.local/share/p2pnode"
    )
    assert (
        load(environ={"P2PNODE_DATA_DIR": str(tmp_path), "P2PNODE_DATA": "/images"}).data_dir
        == tmp_path
    )
    assert (
        load({"data_dir": tmp_path / "flag"}, {"P2PNODE_DATA_DIR": str(tmp_path)}).data_dir
        == tmp_path / "flag"
    )


@pytest.mark.parametrize(
    ("text", "code", "subject", "details"),
    [
        ('\nswam = "x"', ErrorCode.UNKNOWN_NAME, "swam", ["line 2", "'swarm'"]),
        (
            "[gossip]\nfan_out = 2",
            ErrorCode.UNKNOWN_NAME,
            "gossip.fan_out",
            ["line 2", "'models.fan_out'"],
        ),
        ("[xyz]", ErrorCode.UNKNOWN_NAME, "xyz", ["line 1", "swarm, run, name, "]),
        ("fan_out = 2", ErrorCode.UNKNOWN_NAME, "fan_out", ["'models.fan_out'"]),
        ("models.fan_out = 0", ErrorCode.INVALID_VALUE, "models.fan_out", ["1 to 32"]),
        ("[models]\nfan_out = true", ErrorCode.INVALID_VALUE, "models.fan_out", ["True"]),
        ("models.fan_out = 2.0", ErrorCode.INVALID_VALUE, "models.fan_out", ["2.0"]),
        ('models.fan_out = "2"', ErrorCode.INVALID_VALUE, "models.fan_out", ["'2'"]),
        (
            'mode = "sparse"\nmodels.fan_out = 3',
            ErrorCode.UNUSED_SETTING,
            "models.fan_out",
            ["'sparse'"],
        ),
        ("cycle_s = nan", ErrorCode.INVALID_VALUE, "cycle_s", ["nan", "0 to 86,400"]),
        ("swarm = 5", ErrorCode.INVALID_VALUE, "swarm", ["string"]),
        ('swarm = ""', ErrorCode.INVALID_VALUE, "swarm", ["empty"]),
        ('swarm = "a\\nb"', ErrorCode.INVALID_VALUE, "swarm", ["printable"]),
        ('join = "one"', ErrorCode.INVALID_INVITATION, "join", ["p2pnode1"]),
        (
            'join = ["/ip4/192.0.2.7/tcp/4001"]',
            ErrorCode.INVALID_ADDRESS,
            "join",
            ["'/ip4/192.0.2.7/tcp/4001'"],
        ),
        (
            f'join = ["{ADDRESS[:-1]}"]',
            ErrorCode.INVALID_ADDRESS,
            "join",
            [ADDRESS[:-1], "damaged"],
        ),
        ('listen = ["localhost:80"]', ErrorCode.INVALID_ADDRESS, "listen", ["localhost:80"]),
        ('join = [""]', ErrorCode.INVALID_ADDRESS, "join", ["empty"]),
        ('encoding = "int4"', ErrorCode.UNKNOWN_NAME, "encoding", ["plain", "int8"]),
        ("listen = []", ErrorCode.INVALID_VALUE, "listen", ["empty"]),
        (
            'mode = "bytes"',
            ErrorCode.UNKNOWN_NAME,
            "mode",
            ["auto, models, sparse, scalars, modest"],
        ),
        (
            "modest.trainers = 0",
            ErrorCode.INVALID_VALUE,
            "modest.trainers",
            ["2 to 64"],
        ),
        (
            "evaluate_every_s = -1.0",
            ErrorCode.INVALID_VALUE,
            "evaluate_every_s",
            ["0.1 to 86,400"],
        ),
        (
            'sparse.on_data_change = "stop"',
            ErrorCode.UNKNOWN_NAME,
            "sparse.on_data_change",
            ["ask, accept"],
        ),
        ('limits = "huge"', ErrorCode.UNKNOWN_NAME, "limits", ["laptop, edge"]),
        ("shard_index = 4\nshard_count = 4", ErrorCode.CONFLICTING_SETTINGS, "shard_index", []),
        ("swarm = ", ErrorCode.UNREADABLE_FILE, None, ["TOML"]),
        ('data_dir = "/elsewhere"', ErrorCode.CONFLICTING_SETTINGS, "data_dir", []),
        ("private = {epsilon = -1}", ErrorCode.INVALID_VALUE, None, ["epsilon"]),
    ],
)
def test_invalid_file_raises_one_line_error_that_names_the_file(
    tmp_path: Path,
    home: dict[str, str],
    text: str,
    code: ErrorCode,
    subject: str | None,
    details: list[str],
) -> None:
    directory = tmp_path / "p2pnode"
    directory.mkdir()
    (directory / CONFIG_FILE).write_text(text)
    with raises(code, subject) as caught:
        load(environ=home)
    for detail in (str(directory / CONFIG_FILE), *details):
        assert detail in str(caught.value)
    assert "\n" not in caught.value.headline


@pytest.mark.parametrize(
    ("environ", "code", "subject", "detail"),
    [
        ({"P2PNODE_SWRM": "x"}, ErrorCode.UNKNOWN_NAME, "swrm", "P2PNODE_SWRM"),
        (
            {"P2PNODE_MODELS_FAN_OUT": "two"},
            ErrorCode.INVALID_VALUE,
            "models.fan_out",
            "P2PNODE_MODELS_FAN_OUT",
        ),
        ({"P2PNODE_EVALUATE_ALONE": "maybe"}, ErrorCode.INVALID_VALUE, "evaluate_alone", "'maybe'"),
        ({"P2PNODE_CYCLE_S": "inf"}, ErrorCode.INVALID_VALUE, "cycle_s", "0 to 86,400"),
        (
            {"P2PNODE_CONFIG": "/nonexistent/c.toml"},
            ErrorCode.UNREADABLE_FILE,
            "/nonexistent/c.toml",
            "No such file",
        ),
    ],
)
def test_invalid_environment_variable_is_rejected(
    home: dict[str, str], environ: dict[str, str], code: ErrorCode, subject: str, detail: str
) -> None:
    with raises(code, subject) as caught:
        load(environ={**home, **environ})
    assert detail in str(caught.value)


def test_new_swarm_gets_mode_that_uses_all_settings() -> None:
    assert Config().swarm_mode() == "sparse"
    assert Config(merge="Mean").swarm_mode() == "models"
    assert Config(merge="Mean", trainers=4).swarm_mode() == "modest"
    with raises(ErrorCode.CONFLICTING_SETTINGS) as caught:
        Config(trainers=4, fan_out=3)
    assert "modest.trainers, models.fan_out" in str(caught.value)


def kubernetes_variables(service: str) -> dict[str, str]:
    """What the kubelet's `envvars.FromServices` generates."""
    variables = {
        "SERVICE_HOST": "10.0.0.1",
        "SERVICE_PORT": "4001",
        "SERVICE_PORT_PEER_LINKS": "4001",
        "PORT": "tcp://[fd00::1]:4001",
    }
    for port in ("PORT_4001_TCP", "PORT_53_UDP", "PORT_9_SCTP"):
        variables[port] = "udp://10.0.0.1:53"
        variables |= {f"{port}_{part}": "1" for part in ("PROTO", "PORT", "ADDR")}
    prefix = service.upper().replace("-", "_")
    return {f"{prefix}_{name}": value for name, value in variables.items()}


def docker_variables(alias: str) -> dict[str, str]:
    """What `docker run --link` generates."""
    variables = {
        "NAME": f"/second/{alias}",
        "PORT": "tcp://172.17.0.2:4001",
        "PORT_4001_TCP_START": "tcp://172.17.0.2:4001",
        "PORT_4001_TCP_PORT_END": "4003",
        "ENV_P2PNODE_LISTEN": "/ip4/0.0.0.0/tcp/4001",
        "ENV_lower_ENV_NAME": "x",
    }
    prefix = alias.upper().replace("-", "_")
    return {f"{prefix}_{name}": value for name, value in variables.items()}


@pytest.mark.parametrize(
    "service", ["p2pnode", "p2pnode-creator", "p2pnode-0", "p2pnode-data", "p2pnode-env-a.b"]
)
def test_ignores_service_variables(home: dict[str, str], service: str) -> None:
    for variables in (kubernetes_variables(service), docker_variables(service)):
        assert load(environ=home | variables) == load(environ=home)


@pytest.mark.parametrize("name", ["PORT", "LISTEN_PORT", "SWARM_NAME", "ENV_THREADS", "THREDS"])
def test_typos_are_errors_beside_service_variables(home: dict[str, str], name: str) -> None:
    environ = home | kubernetes_variables("p2pnode-creator") | {"P2PNODE_NAME": "alice"}
    assert load(environ=environ).name == "alice"
    with raises(ErrorCode.UNKNOWN_NAME, name.lower()):
        load(environ=environ | {f"P2PNODE_{name}": "4001"})


@given(st.binary(max_size=200))
def test_arbitrary_file_content_raises_only_config_error(
    tmp_path_factory: pytest.TempPathFactory, data: bytes
) -> None:
    path = tmp_path_factory.mktemp("c") / "any.toml"
    path.write_bytes(data)
    messages = ""
    try:
        load(environ={"XDG_DATA_HOME": "/nonexistent"}, file=path)
    except ConfigError as error:
        messages = str(error)
    assert not messages or str(path) in messages


def test_importing_the_package_loads_neither_torch_nor_libp2p() -> None:
    code = (
        "import sys, p2pnode, p2pnode.config.config; from p2pnode import Config; Config();heavy = "
        "{'torch', 'trio', 'numpy', 'asyncio'} & set(sys.modules); assert not heavy, "
        "heavy"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_dotted_flags_form_the_private_table(tmp_path: Path) -> None:
    flags = {"data_dir": tmp_path, "private.epsilon": 8, "private.steps": 50, "private.delta": None}
    assert load(flags, {}).private == Private(8, steps=50)
    with raises(ErrorCode.CONFLICTING_SETTINGS):
        load(flags | {"private": Private(1)}, {})


@pytest.mark.parametrize("key", ["max_uplaod", "private.epsilom"])
def test_misspelled_flag_is_refused_even_without_a_value(key: str, tmp_path: Path) -> None:
    with raises(ErrorCode.UNKNOWN_NAME):
        load({"data_dir": tmp_path, key: None}, {})


def test_generated_file_holds_an_infinite_value() -> None:
    text = render_config_file(Config(steps=10, patience_s=math.inf))
    assert tomllib.loads(text)["patience_s"] == math.inf
