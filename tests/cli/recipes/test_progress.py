"""The progress display of `p2pnode train`."""

import io
import re

import pytest

from p2pnode.cli.recipes.progress import progress_display
from p2pnode.cli.render import Screen
from p2pnode.protocols.api.events import Activity
from p2pnode.status.node import MemberStatus

ERASE_LINE = "\x1b[2K"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def show_steps(stderr: io.StringIO) -> str:
    """Show 50 steps of two seconds each. Ann starts to train again at step 40."""
    step = 0

    def members() -> list[MemberStatus]:
        ann = Activity.SATISFIED if step < 40 else Activity.TRAINING
        return [
            MemberStatus(id="1", name="myself"),
            MemberStatus(id="2", name="[red]Bob\x07"),
            MemberStatus(id="3", name="Ann", activity=ann),
        ]

    stdout = io.StringIO()
    screen = Screen(as_json=True, stdout=stdout, stderr=stderr)
    with progress_display(screen, members, clock=lambda: 2.0 * step) as show:
        while step < 50:
            step += 1
            show(f"step {step}")
    assert not stdout.getvalue()
    return stderr.getvalue()


def test_prints_plain_lines_periodically_and_when_a_member_changes() -> None:
    lines = show_steps(io.StringIO()).splitlines()
    assert [re.findall(r"step (\d+)", line)[0] for line in lines] == ["1", "16", "31", "40"]
    assert "Ann (finished)" in lines[2]
    assert "with Ann (training), [red]Bob" in lines[3]
    assert all(line.isprintable() and "myself" not in line for line in lines)


def test_redraws_in_place_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setenv("COLUMNS", "100")
    shown = show_steps(Terminal())
    assert ERASE_LINE in shown
    assert "step 50" in shown
    assert "[red]Bob" in shown


@pytest.mark.parametrize(("stream_type", "output"), [(Terminal, "\n"), (io.StringIO, "")])
def test_interrupt_ends_the_line_only_on_a_terminal(
    stream_type: type[io.StringIO], output: str
) -> None:
    stream = stream_type()
    with pytest.raises(KeyboardInterrupt), Screen(stderr=stream).newline_on_interrupt():
        raise KeyboardInterrupt
    assert stream.getvalue() == output
