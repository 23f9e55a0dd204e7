"""Write settings as the commented config file that `p2pnode init` creates."""

from __future__ import annotations

import json
import textwrap
from dataclasses import asdict, fields
from typing import Any

from p2pnode.config.config import Config, key_of
from p2pnode.config.privacy import Private


def toml_value(value: Any) -> str:
    """Return a key's value as a config file has it."""
    if value is None or isinstance(value, Private | dict):
        table = asdict(value) if isinstance(value, Private) else value or {}
        return f"{{{', '.join(f'{key} = {number}' for key, number in table.items())}}}"
    # For printable text and finite numbers JSON and TOML agree.
    return json.dumps(value, ensure_ascii=False, default=str)


def render_config_file(config: Config) -> str:
    """Return a config file with every key and its description; keys that have their default are
    commented out.
    """
    lines = [
        (
            "# Configuration of a p2pnode daemon. P2PNODE_* variables and flags stand above what "
            "is set here."
        ),
        "",
    ]
    for f in fields(Config):
        if f.name == "data_dir":
            continue  # the file is in that directory
        lines += [f"# {row}" for row in textwrap.wrap(f.metadata["doc"], 118)]
        value = getattr(config, f.name)
        lines += [f"{'# ' if value == f.default else ''}{key_of(f.name)} = {toml_value(value)}", ""]
    return "\n".join(lines)
