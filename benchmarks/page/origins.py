"""Records the commits and dates of stored results, so that rendering needs no git history."""

from __future__ import annotations

import hashlib
import json
import subprocess
from collections.abc import Iterable
from pathlib import Path

BENCHMARKS = Path(__file__).parents[1]
ORIGINS = Path(__file__).with_name("origins.json")
HASH_LENGTH = 8
UNCOMMITTED = "0" * HASH_LENGTH


def describe(name: str) -> str:
    """Return the commits and dates of a results file as Markdown.

    Raises:
        ValueError: The file has changed since the last `refresh`.
    """
    origin = json.loads(ORIGINS.read_text("utf-8"))[name]
    if origin["sha256"] != _digest(name):
        raise ValueError(f"benchmarks/{name} has changed; run `python -m benchmarks.page`")
    parts = []
    for kind in ("measured", "recorded"):
        if commits := origin[kind]:
            dates = " to ".join(sorted({min(commits.values()), max(commits.values())}))
            parts.append(f"{kind} at {', '.join(commits)} ({dates})")
    return "; ".join(parts)


def refresh(names: Iterable[str]) -> None:
    """Look up the origins of results files that have changed."""
    origins = json.loads(ORIGINS.read_text("utf-8"))
    for name in names:
        if origins.get(name, {}).get("sha256") != _digest(name):
            origins[name] = {"sha256": _digest(name), **_look_up(name)}
    ORIGINS.write_text(json.dumps(origins, indent=1) + "\n", "utf-8")


def _look_up(name: str) -> dict[str, dict[str, str]]:
    commits: dict[str, dict[str, str]] = {"measured": {}, "recorded": {}}
    history = (line.split() for line in _git("log", "--format=%H %cs").splitlines())
    dates = {commit[:HASH_LENGTH]: date for commit, date in history}
    head = next(iter(dates))
    for line in _git("blame", "-s", "-l", "--root", name).splitlines():
        result = json.loads(line[line.index("{") :])
        commit = result.get("commit", "")  # It may have a suffix such as "-dirty".
        if date := dates.get(commit[:HASH_LENGTH]):
            commits["measured"][commit] = result.get("date", date)
        else:
            commit = head if line.startswith(UNCOMMITTED) else line[:HASH_LENGTH]
            commits["recorded"][commit] = dates[commit]
    return commits


def _digest(name: str) -> str:
    return hashlib.sha256((BENCHMARKS / name).read_text("utf-8").encode()).hexdigest()


def _git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=BENCHMARKS, text=True).strip()
