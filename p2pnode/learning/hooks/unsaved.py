"""Keep what p2pnode adds to a user's model out of the model's copies and pickles.

A file from `torch.save(model)` must load without p2pnode, and must pass the scanners of model hubs.
Those reject every built-in that could stand in for a hook, so the hook has to be absent.
"""

from collections import OrderedDict
from typing import Any

from torch.utils.hooks import RemovableHandle


def unsaved(handle: RemovableHandle) -> RemovableHandle:
    """Leave a module's hook out of its copies and pickles, and return `handle`."""
    references = (handle.hooks_dict_ref, *handle.extra_dict_ref)
    for hooks in filter(None, (reference() for reference in references)):
        # The dict itself must stay, because the handles of the user's hooks refer to it.
        vars(hooks).setdefault("__reduce_ex__", _Reducer(hooks)).leave_out(handle.id)
    return handle


class _Reducer:
    """Tells `pickle` and `copy` how to rebuild a module's dict of hooks."""

    def __init__(self, hooks: dict[int, Any]) -> None:
        self._hooks = hooks
        self._left_out: set[int] = set()

    def leave_out(self, key: int) -> None:
        self._left_out = (self._left_out & self._hooks.keys()) | {key}

    def __call__(self, protocol: int) -> tuple[object, ...]:
        kept = [item for item in self._hooks.items() if item[0] not in self._left_out]
        return OrderedDict, (), None, None, iter(kept)
