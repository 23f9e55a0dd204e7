"""Notices on the stderr of a user's script."""

import pytest

from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.notices import notify


@pytest.mark.realtime
def test_notice_gets_its_own_line_beside_a_progress_bar(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.importorskip("tqdm").tqdm(total=3, desc="epoch"):
        notify("news")
    notice, bar, _ = (line.rpartition("\r")[2] for line in capsys.readouterr().err.split("\n"))
    assert notice == "p2pnode: news"
    assert bar.startswith("epoch")


def test_a_later_hint_is_an_alternative_unless_it_states_otherwise() -> None:
    error = ConfigError(
        with_hints("no", "a", "b"), "then c", "if d, e", code=ErrorCode.INVALID_VALUE
    )
    assert error.hints == ("a", "or b", "then c", "if d, e")
