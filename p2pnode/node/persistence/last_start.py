"""Remember a start's settings, so that the next start can warn about those that it lacks.

Flags apply to one start only. Without `--shard-count` a node trains on all the data, and without
`--data-cap` it may use up a metered connection.
"""

import json
import logging
from collections.abc import Container
from contextlib import suppress
from dataclasses import fields
from pathlib import Path

from p2pnode.config.config import Config, config_key
from p2pnode.config.loading import CONFIG_FILE
from p2pnode.config.template import toml_value
from p2pnode.errors import with_hints
from p2pnode.storage.directory import LAST_START_FILE
from p2pnode.storage.durable import write_atomically

log = logging.getLogger(__name__)

# Settings that the data directory itself keeps, once a node is in a swarm.
KEPT_BY_DIRECTORY = ("data_dir", "join", "swarm", "run")
HARMLESS = ("log_level", "serve")


def _changed_settings(config: Config) -> dict[str, str]:
    """Return the TOML value of each setting that differs from its default."""
    changed = [spec.name for spec in fields(config) if getattr(config, spec.name) != spec.default]
    ignored = {*KEPT_BY_DIRECTORY, *HARMLESS}
    # An open swarm has no keyring, and a keyring never names the user's code.
    if not config.open and config.mode == config.base_mode:
        ignored.add("mode")
    return {name: toml_value(getattr(config, name)) for name in changed if name not in ignored}


def dropped_settings(config: Config) -> list[str]:
    """Return, as TOML lines, the last start's settings that `config` leaves at their defaults."""
    return read_last_start(config.data_dir, _changed_settings(config))


def warn_of_dropped_settings(config: Config) -> None:
    """Log the result of `dropped_settings`, if there is any."""
    if lines := dropped_settings(config):
        log.warning(
            with_hints(
                "this start lacks what the previous one used: %s",
                "repeat those settings",
                "write them into %s",
            ),
            ", ".join(lines),
            config.data_dir / CONFIG_FILE,
        )


def read_last_start(directory: Path, exclude: Container[str] = ()) -> list[str]:
    """Return the last start's settings as TOML lines, except for those in `exclude`."""
    with suppress(OSError, ValueError, TypeError):
        last = dict(json.loads((directory / LAST_START_FILE).read_bytes()))
        return [
            f"{config_key(name)} = {value}" for name, value in last.items() if name not in exclude
        ]
    return []


def save_start_settings(config: Config) -> None:
    with suppress(OSError):
        write_atomically(
            config.data_dir / LAST_START_FILE,
            json.dumps(_changed_settings(config), indent=1).encode(),
        )
