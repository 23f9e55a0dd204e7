"""Name the tensors that training changes, but that members neither share nor pool."""

from collections.abc import Collection

from p2pnode.learning.refit.averages import Averages
from p2pnode.notices import notify
from p2pnode.protocols.encoding.tensors import list_names


class BufferWatch:
    """Reports each such tensor once.

    Args:
        averages: Finds the tensors.
        is_pooled: False if this member pools no averages either.
        copies: The frozen parameters that began as copies of trained ones, as in a target network.
            They are meant to change, and get no warning.
    """

    def __init__(self, averages: Averages, *, is_pooled: bool, copies: Collection[str]) -> None:
        self._averages = averages
        self._is_pooled = is_pooled
        self._copies = frozenset(copies)

    def on_step(self) -> None:
        """Report what the last step has shown."""
        changed = self._averages.take_unreported(is_pooled=self._is_pooled)
        if others := changed - self._copies:
            notify(
                "warning: these tensors change during training, but are not shared: "
                + list_names(others),
                "to end with one model at all sites, pool them with swarm.mean()",
            )
        if copies := changed & self._copies:
            notify(f"each member keeps its own values of the frozen copies {list_names(copies)}")
