"""Report a missing optional dependency before the import that would fail."""

from importlib.util import find_spec

from p2pnode.errors import ConfigError, ErrorCode


def check_packages(*packages: str, extra: str) -> None:
    """Raise `ConfigError` unless these packages of an `extra` of p2pnode are installed."""
    missing = [package for package in packages if find_spec(package) is None]
    if missing:
        raise ConfigError(
            f"this needs {', '.join(missing)}",
            f"run: pip install 'p2pnode[{extra}]'",
            code=ErrorCode.MISSING_PACKAGE,
            subject=missing[0],
        )
