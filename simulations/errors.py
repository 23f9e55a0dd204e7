"""The error of a simulation that can't go on.

What is wrong in a scenario is a `ConfigError`, as in any other input.
"""

from __future__ import annotations


class ProcessLost(RuntimeError):
    """A process with some of a simulation's models is gone.

    The text is one sentence that says what to do next.
    """
