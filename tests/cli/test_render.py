"""Tables show their text as it is."""

import io

from rich.console import Console

from p2pnode.cli.render import table


def test_brackets_in_a_table_are_not_markup() -> None:
    output = io.StringIO()
    Console(file=output).print(table(["mae [mm]", "[/b]"], [["[red]ann", "1"]]))
    assert {"[mm]", "[/b]", "[red]ann"} <= set(output.getvalue().split())
