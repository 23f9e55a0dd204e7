"""Gives the MkDocs site the repository's layout, so that the same relative links work in both.

By default MkDocs sees only docs/, and reports every link that leaves it as broken. This hook adds
the top-level pages, the style sheet, and every file that a page links to.
"""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parents[1]
LINK = re.compile(r"\]\(<?([^)#\s>:]+)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Replace the files that MkDocs found in docs/. The theme's files stay."""
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("benchmarks/**/*.md")]
    pages.append(ROOT / "examples/README.md")
    paths = {*pages, *ROOT.glob("docs/*.css")}
    for page in pages:
        for target in LINK.findall(page.read_text("utf-8")):
            path = (page.parent / target).resolve()
            if path.is_file() and path.is_relative_to(ROOT):
                paths.add(path)

    site_files = [file for file in files if file.src_dir != config.docs_dir]
    for path in sorted(paths):
        name = path.relative_to(ROOT).as_posix()
        site_files.append(File(name, str(ROOT), config.site_dir, config.use_directory_urls))
    return Files(site_files)
