"""Remember a run's settings, so that the next run can warn about those that it lacks.

Flags apply to one run only. Without `--shard-count` a node trains on all the data, and without
`--data-cap` it may use up a metered connection.
"""

from __future__ import annotations

import json
from collections.abc import Container
from contextlib import suppress
from dataclasses import fields
from pathlib import Path

from p2pnode.config.config import Config
from p2pnode.config.template import toml_value
from p2pnode.storage.durable import write_atomically

LAST_RUN_FILE = "last-run.json"
# Settings that the data directory itself keeps, once a node is in a swarm.
KEPT_BY_DIRECTORY = ("data_dir", "join", "swarm")
# What the swarm exchanges: the keys of an invited one say so.
KEPT_BY_KEYS = ("mode", "byzantine_max")
HARMLESS = ("log_level",)


def _changed_settings(config: Config) -> dict[str, str]:
    """Return the settings that differ from their defaults, as lines of a config file."""
    chosen = [one.name for one in fields(config) if getattr(config, one.name) != one.default]
    kept = (*KEPT_BY_DIRECTORY, *HARMLESS, *(() if config.open else KEPT_BY_KEYS))
    return {name: toml_value(getattr(config, name)) for name in chosen if name not in kept}


def dropped_settings(config: Config) -> list[str]:
    """Return the settings of the last run that this run leaves at their defaults, as lines of a
    config file.
    """
    return read_last_run(config.data_dir, _changed_settings(config))


def read_last_run(directory: Path, but: Container[str] = ()) -> list[str]:
    """Return the settings of the last run in `directory`, `but` some, as lines of a config file."""
    with suppress(OSError, ValueError, TypeError):
        last = dict(json.loads((directory / LAST_RUN_FILE).read_bytes()))
        return [f"{name} = {value}" for name, value in last.items() if name not in but]
    return []


def save_run_settings(config: Config) -> None:
    """Remember the settings of this run for the next one."""
    with suppress(OSError):
        write_atomically(
            config.data_dir / LAST_RUN_FILE,
            json.dumps(_changed_settings(config), indent=1).encode(),
        )
