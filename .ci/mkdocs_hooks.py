"""Gives the site of `mkdocs build` the layout of the repository, so that a link which works there
works on the site too.

Owns which files are on the site: the pages of docs/ and at the top, and what they link to. MkDocs
alone knows only what is in docs/, and calls each link that leads out of it broken.
"""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parents[1]
LINK = re.compile(r"\]\(<?([^)#\s>:]+)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Called by MkDocs with the files of docs/."""
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    linked = {
        (page.parent / target).resolve()
        for page in pages
        for target in LINK.findall(page.read_text("utf-8"))
    }
    paths = sorted(
        {*pages, *(path for path in linked if path.is_file() and path.is_relative_to(ROOT))}
    )
    names = [path.relative_to(ROOT).as_posix() for path in paths]
    of_theme = [file for file in files if file.src_dir != config.docs_dir]
    return Files(
        [
            *of_theme,
            *(File(name, str(ROOT), config.site_dir, config.use_directory_urls) for name in names),
        ]
    )
