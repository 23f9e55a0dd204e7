"""Generate the references of the API, commands, settings and scenarios from the code.

    python -m tools.reference_pages

This fills the blocks between `<!-- generated: NAME -->` and `<!-- end -->`. The text around them is
written by hand. To change a description, edit the command's help or the field of `Config`.
"""

import inspect
import re
from collections.abc import Iterable, Sequence
from dataclasses import MISSING, fields
from pathlib import Path
from typing import Any

import typer

from p2pnode.cli.commands import SECTIONS, application
from p2pnode.config.config import SETTINGS, config_key
from p2pnode.config.template import toml_value
from p2pnode.simulations.scenarios.keys import takes_code
from p2pnode.simulations.scenarios.scenario import Scenario
from tools.api_page import api_blocks

REFERENCE = Path(__file__).parents[1] / "docs/reference"
BLOCK = re.compile(r"<!-- generated: ([\w ]+) -->\n(.*?)<!-- end -->", re.DOTALL)
# Options that are described once, with the help that they have in `p2pnode run`.
COMMON_OPTIONS = ("--data-dir", "--config", "--set", "--json")
# Flags of `p2pnode run` whose help adds nothing to the setting of the same name.
SETTING_FLAGS = (
    *("--task", "--mode", "--merge", "--swarm", "--run", "--steps", "--min-members", "--name"),
    *("--open", "--listen", "--via", "--max-upload", "--max-download", "--data-cap"),
    *("--shard-index", "--shard-count"),
)
ARGUMENT_HEADER = ("Argument", "Default", "Description")
# A setting's upper limit of at least this value only guards against mistakes, and is not listed.
NOMINAL_LIMIT = 1_000_000
# The title of each section of settings, by its first field.
SETTING_SECTIONS = {
    "swarm": "Node",
    "listen": "Network",
    "max_upload": "Traffic and schedule",
    "mode": "Learning",
    "shard_index": "Data split",
    "device": "Training process",
    "evaluate_alone": "Evaluation and stopping",
    "checkpoint_every_s": "Checkpoints",
    "metrics": "Monitoring",
    "check_setup": "Learning",
    "check_labels": "Learning",
    "share_status": "Monitoring",
    "cycle_s": "Rounds and merges",
    "private": "Privacy",
    "limits": "Resources and logging",
}


def command_blocks() -> dict[str, str]:
    """Return the Markdown of the index and of each command, by block name."""
    root: Any = typer.main.get_command(application())
    options = {parameter.opts[0]: parameter for parameter in root.commands["run"].params}
    common = [_describe_parameter(options[flag]) for flag in COMMON_OPTIONS]
    blocks = {"common options": _table(ARGUMENT_HEADER, common)}
    index = []
    for title, names in SECTIONS.items():
        links = ", ".join(f"[`{name}`](#p2pnode-{name})" for name in names)
        index.append(f"- **{title}:** {links}")
        for name in names:
            command = root.commands[name]
            blocks[name] = _describe_command(name, command, common)
            for subname, subcommand in getattr(command, "commands", {}).items():
                full_name = f"{name} {subname}"
                blocks[full_name] = _describe_command(full_name, subcommand, common)
    return {"index": "\n".join(index), **blocks}


def setting_blocks() -> dict[str, str]:
    """Return the Markdown of all settings, as a single block."""
    sections: dict[str, list[Sequence[str]]] = {}
    title = ""
    for field in SETTINGS.values():
        title = SETTING_SECTIONS.get(field.name, title)
        default = '""' if field.name == "data_dir" else toml_value(field.default)
        description = field.metadata["doc"]
        choices = field.metadata["choices"]
        if not all(choice in description for choice in choices):
            description += f" Choices: {', '.join(choices)}."
        if field.metadata["low"] is not None and field.metadata["high"] < NOMINAL_LIMIT:
            high = f"{field.metadata['high']:,}".removesuffix(".0")
            description += f" Range: {field.metadata['low']} to {high}."
        row = (f"`{config_key(field.name)}`", f"`{default}`", description)
        sections.setdefault(title, []).append(row)
    header = ("Key", "Default", "Description")
    tables = (f"## {title}\n\n{_table(header, rows)}" for title, rows in sections.items())
    return {"settings": "\n\n".join(tables)}


def scenario_blocks() -> dict[str, str]:
    """Return the Markdown of all scenario keys, with one table for each group."""
    definitions = {key.name: key for key in fields(Scenario)}
    tables = []
    for group in Scenario.__mro__[1:-1]:
        rows = []
        for key in map(definitions.__getitem__, inspect.get_annotations(group)):
            default = "" if key.default in (None, MISSING) else f"`{toml_value(key.default)}`"
            description = key.metadata["doc"]
            if words := key.metadata.get("words"):
                own = ", or your own" if takes_code(key) else ""
                description += f" Choices: {', '.join(filter(None, words))}{own}."
            rows.append((f"`{key.name}`", default, description))
        title = str(group.__doc__).removesuffix(".")
        tables.append(f"### {title}\n\n{_table(('Key', 'Default', 'Description'), rows)}")
    return {"keys": "\n\n".join(tables)}


def _describe_command(name: str, command: Any, common: Sequence[Sequence[str]]) -> str:
    parts = [f"### p2pnode {name}", inspect.cleandoc(command.help)]
    if name == "init":  # Its flags are those of `run`.
        return "\n\n".join(parts)
    parameters = {item.opts[0]: item for item in command.params if not item.hidden}
    if name == "run":
        for flag in SETTING_FLAGS:
            del parameters[flag]
        listed = ", ".join(f"`{flag}`" for flag in SETTING_FLAGS)
        parts.append(f"These flags override the [setting](settings.md) of the same name: {listed}.")
    rows = [_describe_parameter(parameter) for parameter in parameters.values()]
    if own_rows := [row for row in rows if row not in common]:
        parts.append(_table(ARGUMENT_HEADER, own_rows))
    flags = [f"`{flag}`" for flag, row in zip(COMMON_OPTIONS, common, strict=True) if row in rows]
    if flags:
        parts.append(f"[Common options](#common-options): {', '.join(flags)}.")
    return "\n\n".join(parts)


def _describe_parameter(parameter: Any) -> tuple[str, str, str]:
    description, _, default = parameter.help.partition(" [default: ")
    default = default.removesuffix("]")
    if parameter.required:
        default = "required"
    elif parameter.default is True:
        default = f"`{parameter.opts[0]}`"
    elif parameter.default is not False and parameter.default not in (None, ""):
        default = f"`{parameter.default}`"

    placeholder = parameter.metavar or parameter.name.upper()
    if parameter.param_type_name == "argument":
        usage = placeholder
    else:
        flags = ", ".join([*parameter.opts, *parameter.secondary_opts])
        usage = flags if parameter.is_flag else f"{flags} {placeholder}"
    return f"`{usage.replace('|', ' or ')}`", default, description


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = []
    for row in (header, ["---"] * len(header), *rows):
        cells = (cell.replace("<", "&lt;").replace("|", "\\|") for cell in row)
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


PAGES = {
    "python-api.md": api_blocks,
    "cli.md": command_blocks,
    "settings.md": setting_blocks,
    "scenarios.md": scenario_blocks,
}


def render(name: str) -> str:
    """Return the page with its generated blocks up to date."""
    page = (REFERENCE / name).read_text("utf-8")
    blocks = PAGES[name]()
    unmatched = blocks.keys() ^ {match[1] for match in BLOCK.finditer(page)}
    assert not unmatched, f"add or remove these generated blocks in {name}: {sorted(unmatched)}"
    return BLOCK.sub(
        lambda match: f"<!-- generated: {match[1]} -->\n\n{blocks[match[1]]}\n\n<!-- end -->", page
    )


if __name__ == "__main__":
    for page_name in PAGES:
        (REFERENCE / page_name).write_text(render(page_name), "utf-8")
