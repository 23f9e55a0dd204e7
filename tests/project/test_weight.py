"""The weight of the code, which only a reason may raise."""

from __future__ import annotations

from tests.project.weigh import PRODUCT, files_now, weigh

TOKENS_MAX = 391_400  # whoever raises it gives the reason in the same commit; whoever makes the code lighter lowers it


def test_the_code_is_no_heavier() -> None:
    """Run `python -m tests.project.weigh --since HEAD` to see which package has grown."""
    assert sum(weigh(files_now(PRODUCT)).values()) <= TOKENS_MAX
