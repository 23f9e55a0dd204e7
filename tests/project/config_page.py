"""Writes docs/reference-config.md: every key of the config file with its default and what it means,
as `config.py` has them.

    python -m tests.project.config_page

Owns the page's form. Must never say anything of a key that `p2pnode init` doesn't write beside it:
change the key's own text.
"""

from dataclasses import fields
from pathlib import Path

from p2pnode.config.config import Config, config_key
from p2pnode.config.template import toml_value

PAGE = Path(__file__).parents[2] / "docs" / "reference-config.md"
HEAD = """# Settings

<!-- runs -->
```sh
p2pnode init --data-dir alice
cat alice/config.toml
```

The file has every key below, commented out. A `P2PNODE_KEY` in the environment stands above the file. A flag, or
`--set KEY=VALUE`, stands above both. `python -m tests.project.config_page` writes this page; don't edit it.

| key | default | |
|---|---|---|
"""


def render() -> str:
    """The whole page."""
    rows = []
    for key in fields(Config):
        default = '""' if key.name == "data_dir" else toml_value(key.default)
        about = str(key.metadata["doc"]).replace("<", "&lt;").replace("|", "\\|")
        rows.append(f"| `{config_key(key.name)}` | `{default}` | {about} |\n")
    return HEAD + "".join(rows)


if __name__ == "__main__":
    PAGE.write_text(render(), "utf-8")
