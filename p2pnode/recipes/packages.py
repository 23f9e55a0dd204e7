"""Report a missing optional dependency before the import that would fail."""

from __future__ import annotations

from importlib.util import find_spec

from p2pnode.errors import ConfigError, ErrorCode


def check_packages(*packages: str) -> None:
    """Raise `ConfigError` unless these packages of the extra `train` are installed."""
    missing = [package for package in packages if find_spec(package) is None]
    if missing:
        raise ConfigError(
            f"this needs {', '.join(missing)}; run: pip install 'p2pnode[train]'",
            code=ErrorCode.MISSING_PACKAGE,
            subject=missing[0],
        )
