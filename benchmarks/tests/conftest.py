"""No test reads or fills the checkout's cache of baselines."""

from pathlib import Path

import pytest


@pytest.fixture
def empty_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr("benchmarks.workloads.cache.DIRECTORY", tmp_path / "cache")
    return tmp_path / "cache"
