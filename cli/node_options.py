"""The flags that configure a node, and their conversion to a `Config`."""

import os
from collections.abc import Callable, Mapping
from inspect import Parameter, Signature, signature
from pathlib import Path
from typing import Annotated, Any, get_type_hints

import typer

from p2pnode.cli.options import DataDir
from p2pnode.config.config import SETTINGS, Config
from p2pnode.config.learning import NOT_FOR_LOOPS
from p2pnode.config.loading import assignments, load

_SETTING_TYPES = get_type_hints(Config)


def setting_option(name: str, metavar: str | None = None, *, note: str = "") -> Any:
    """Return a setting's option, with its description, minimum and default, and a `note`."""
    spec = SETTINGS[name]
    sentences = [spec.metadata["doc"].removesuffix(NOT_FOR_LOOPS), note]
    default = spec.default
    if isinstance(default, tuple):
        sentences.append("Repeatable.")
        default = ", ".join(default)
    if default:
        sentences.append(f"[default: {default}]")
    return typer.Option(
        f"--{name.replace('_', '-')}",
        metavar=metavar,
        min=spec.metadata["low"],
        help=" ".join(filter(None, sentences)),
    )


def _flag(name: str, annotation: Any) -> Parameter:
    return Parameter(name, Parameter.POSITIONAL_OR_KEYWORD, default=None, annotation=annotation)


def _setting_flag(name: str, metavar: str | None = None, *, note: str = "") -> Parameter:
    kind = list[str] if isinstance(SETTINGS[name].default, tuple) else _SETTING_TYPES[name]
    return _flag(name, Annotated[kind | None, setting_option(name, metavar, note=note)])


Sets = Annotated[
    list[str] | None,
    typer.Option(
        "--set", metavar="KEY=VALUE", help="Override a setting of the config file. Repeatable."
    ),
]
Track = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME[:TARGET]",
        help=(
            "Log metrics to tensorboard, wandb, mlflow or trackio. TARGET is a directory, "
            "project or server. Repeatable."
        ),
    ),
]
MetricsAddress = Annotated[
    str | None,
    typer.Option(
        "--metrics",
        metavar="HOST:PORT",
        help="Serve Prometheus metrics at http://HOST:PORT/metrics.",
    ),
]
# The flags of `init` and `run`.
NODE_FLAGS = (
    _flag("data_dir", DataDir),
    _setting_flag(
        "join", "INVITATION", note="Use that, or - for stdin, to keep it out of the process list."
    ),
    _setting_flag("open"),
    _setting_flag("task"),
    _setting_flag("mode"),
    _setting_flag("merge", note="For models and modest mode."),
    _setting_flag("swarm"),
    _setting_flag("run", "NAME"),
    _setting_flag("steps", note="[default: train until stopped]"),
    _setting_flag("min_members", note="Needs --steps."),
    _setting_flag("name"),
    _setting_flag("listen", "MULTIADDR"),
    _setting_flag("via", "MULTIADDR"),
    _setting_flag("public_network"),
    _setting_flag("relay", note="Needs a public address."),
    _setting_flag("max_upload", "SIZE"),
    _setting_flag("max_download", "SIZE"),
    _setting_flag("data_cap", "SIZE"),
    _setting_flag("shard_index"),
    _setting_flag("shard_count", note="Use the same on all nodes."),
    _flag("track", Track),
    _flag("metrics", MetricsAddress),
    _flag("sets", Sets),
)


def with_node_flags(command: Callable[..., None]) -> Callable[..., None]:
    """Make typer pass `NODE_FLAGS` as the `**flags` of `command`."""
    *own, _ = signature(command, eval_str=True).parameters.values()
    command.__signature__ = Signature([*NODE_FLAGS, *own])  # type: ignore[attr-defined]
    return command


def load_config(
    sets: list[str] | None,
    file: Path | None,
    environ: Mapping[str, str] = os.environ,
    /,
    **flags: Any,
) -> Config:
    """Load the config. Named `flags` override `--set`."""
    given = {key: value for key, value in flags.items() if value not in (None, [])}
    return load({**assignments(sets), **given}, environ, file)
