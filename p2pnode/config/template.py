"""Write settings as the commented config file that `p2pnode init` creates."""

import json
import textwrap
from dataclasses import asdict
from typing import Any

from p2pnode.config.config import SETTINGS, Config, config_key
from p2pnode.config.privacy import Private
from p2pnode.formats import CONFIG, VERSION_KEY


def toml_value(value: Any) -> str:
    """Format a setting's value as TOML."""
    if value is None:
        return "{}"
    if isinstance(value, Private):
        value = asdict(value)
    if isinstance(value, dict):
        items = ", ".join(f"{key} = {toml_value(item)}" for key, item in value.items())
        return f"{{{items}}}"
    if isinstance(value, float):
        return str(value)  # JSON has no `inf`.
    # JSON and TOML agree on printable strings and integers.
    return json.dumps(value, ensure_ascii=False, default=str)


def render_config_file(config: Config) -> str:
    """Return a config file that describes every key. Keys at their default are commented out."""
    lines = [
        "# Configuration of a p2pnode daemon. P2PNODE_* variables and flags override this file.",
        "",
        "# The version of this file's format.",
        f"{VERSION_KEY} = {CONFIG.version}",
        "",
    ]
    for spec in SETTINGS.values():
        if spec.name == "data_dir":
            continue  # The file is in that directory.
        lines += [f"# {line}" for line in textwrap.wrap(spec.metadata["doc"], width=118)]
        value = getattr(config, spec.name)
        assignment = f"{config_key(spec.name)} = {toml_value(value)}"
        lines.append(f"# {assignment}" if value == spec.default else assignment)
        lines.append("")
    return "\n".join(lines)
