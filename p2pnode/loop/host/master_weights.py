"""Find an optimizer's master weights, so that a change to the model survives the next step.

A mixed-precision optimizer keeps its own copies of the parameters, and writes them into the model
at each step (Micikevicius et al. 2018, Mixed Precision Training, section 3.1). Optimizers store
these copies in arbitrary places, so they are recognized by their values. Optimizer state such as
Adam's moments, or a parameter of another model, must not be mistaken for a copy.
"""

import gc
import weakref
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from p2pnode.notices import notify
from p2pnode.protocols.encoding.tensors import State, is_sharded, parameters_of

MAX_DEPTH = 5  # Container nesting in an optimizer; `param_groups[0]["params"][0]` has depth 4.
MAX_UNDONE_CHANGES = 5  # The user is notified when this many changes in a row were undone.
NUM_WATCHED_VALUES = 256

# Pairs of a parameter's name and a view of its master copy, in the parameter's shape.
Masters = list[tuple[str, Tensor]]
# An optimizer's tensors by the path that leads to them, such as `.state.exp_avg`.
_TensorsByPath = dict[str, list[Tensor]]


@dataclass(frozen=True, slots=True, kw_only=True)
class _WatchedChange:
    """A few of the model's values around a change. `current` is a view of the model."""

    before: Tensor
    after: Tensor
    current: Tensor

    def is_undone(self) -> Tensor:
        remaining = (self.current - self.before).norm()
        is_undone: Tensor = remaining < (self.after - self.before).norm() / 4
        return is_undone


class MasterWeights:
    """Tracks the master weights of `model`, and detects copies that the search has missed.

    Args:
        model: The model that the loop trains.
        is_sharded: Whether this process holds only a part of it. If so, there is no search.
    """

    def __init__(self, model: nn.Module, *, is_sharded: bool) -> None:
        self._model = model
        self._is_sharded = is_sharded
        self._masters: Masters = []
        self._num_changes = 0
        self._num_undone = 0  # Consecutive changes.
        self._watched: _WatchedChange | None = None
        self._was_undone: Tensor | None = None  # It is read at the next change, not in a step.

    def find(self, live: State) -> Masters:
        """Return the master weights of `live`, the model's tensors. Call this before each change.

        The search is repeated at growing intervals, because optimizers may be created late or
        replaced.
        """
        self._num_changes += 1
        self._count_undone()
        if self._is_sharded:
            return self._masters
        is_due = self._num_changes.bit_count() == 1 or self._num_undone == 1
        if is_due or not _are_current(self._masters, live):
            self._masters = _search(self._model, live)
        return self._masters

    @contextmanager
    def watching(self, changed: State) -> Iterator[None]:
        """Remember a sample of the change to these tensors in this context, for `after_step`."""
        largest = max(changed.values(), key=Tensor.numel)
        if is_sharded(largest) or not largest.is_contiguous():
            yield
            return
        current = _sample(largest)
        before = current.clone()
        yield
        self._watched = _WatchedChange(before=before, after=current.clone(), current=current)

    def after_step(self) -> None:
        """Check whether this step has undone the last change. This doesn't wait for a GPU."""
        if self._watched is not None:
            self._was_undone = self._watched.is_undone()
            self._watched = None

    def _count_undone(self) -> None:
        if self._was_undone is None:
            return
        self._num_undone = self._num_undone + 1 if self._was_undone else 0
        self._was_undone = None
        if self._num_undone == MAX_UNDONE_CHANGES:
            notify(
                "each step undoes the peers' updates",
                "if your optimizer keeps copies of the weights, update them after step()",
            )


def _sample(value: Tensor) -> Tensor:
    stride = value.numel() // NUM_WATCHED_VALUES + 1
    return value.detach().reshape(-1)[::stride]


def _are_current(masters: Masters, live: State) -> bool:
    return all(torch.equal(master.to(live[name]), live[name]) for name, master in masters)


def _search(model: nn.Module, live: State) -> Masters:
    """Search all optimizers of this process for copies of `live`. This takes about 0.1 s."""
    addresses = {value.data_ptr() for value in model.parameters() if type(value) is nn.Parameter}
    trained = [value for name, value in parameters_of(model).items() if name in live]
    all_states = [_tensors_by_path(optimizer, trained) for optimizer in _live_optimizers()]
    model_states = [state for state in all_states if _refers_to(state, addresses)]
    min_element_size = min(value.element_size() for value in live.values())

    def may_be_master(tensor: Tensor) -> bool:
        if tensor.data_ptr() in addresses:
            return False
        # If the optimizer knows only the masters and not the model, they have a wider dtype.
        is_wider = tensor.element_size() > min_element_size
        return is_wider or (bool(model_states) and type(tensor) is Tensor)

    found: dict[int, tuple[str, Tensor]] = {}  # By address: several paths may lead to one copy.
    for state in model_states or all_states:
        for group in state.values():
            candidates = [tensor.detach() for tensor in group if may_be_master(tensor)]
            matches = list(_match(live, candidates))
            # Constant tensors prove nothing, because moments start as zeros.
            if any(master.min() != master.max() for _, master in matches):
                found |= {master.data_ptr(): (name, master) for name, master in matches}
    return list(found.values())


def _live_optimizers() -> list[Optimizer]:
    classes: list[type] = [Optimizer]
    for cls in classes:  # The list grows until it holds all descendants.
        classes += cls.__subclasses__()
    # Not `gc.get_objects`: its list would hold tuples that other threads are still building, and
    # those threads would fail with SystemError.
    return [instance for instance in gc.get_referrers(*classes) if type(instance) in classes]


def _refers_to(state: _TensorsByPath, addresses: set[int]) -> bool:
    return any(tensor.data_ptr() in addresses for group in state.values() for tensor in group)


def _tensors_by_path(optimizer: Optimizer, trained: list[nn.Parameter]) -> _TensorsByPath:
    """Collect an optimizer's dense floating-point tensors.

    Per-parameter state is read only for `trained`, and in that order, because new layers can have
    equal values.
    """
    found: _TensorsByPath = defaultdict(list)

    def visit(value: object, path: str, depth: int) -> None:
        if type(value) in weakref.ProxyTypes:  # `isinstance` fails on a dead one (Lightning).
            return
        if isinstance(value, Tensor):
            if _is_dense_float(value):
                found[path].append(value)
        elif depth and isinstance(value, Mapping):
            is_per_parameter = isinstance(next(iter(value), None), Tensor)
            keys = [key for key in trained if key in value] if is_per_parameter else value
            for key in keys:
                is_field = isinstance(key, str) and "." not in key
                visit(value[key], f"{path}.{key}" if is_field else path, depth - 1)
        elif depth and isinstance(value, list | tuple):
            for item in value:
                visit(item, path, depth - 1)

    visit(vars(optimizer), "", MAX_DEPTH)
    return found


def _is_dense_float(value: Tensor) -> bool:
    return (
        type(value) in (Tensor, nn.Parameter)
        and value.layout == torch.strided
        and not value.is_meta
        and value.is_floating_point()
    )


def _match(live: State, candidates: list[Tensor]) -> Iterator[tuple[str, Tensor]]:
    """Yield each parameter's name with the first unused candidate that has the same values.

    A flat candidate may hold several parameters in a row.
    """
    dtypes = dict.fromkeys(value.dtype for value in live.values() if value.is_floating_point())
    for dtype in dtypes:
        unused: dict[tuple[float, ...], list[Tensor]] = defaultdict(list)  # Keyed by first value.
        for candidate in candidates:
            unused[_first_value(candidate, dtype)].append(candidate)
        for name, value in live.items():
            if value.dtype != dtype:
                continue
            similar = unused[_first_value(value, dtype)]
            for index, candidate in enumerate(similar):
                is_flat = candidate.dim() == 1 and len(candidate) >= value.numel()
                master = candidate[: value.numel()].view(value.shape) if is_flat else candidate
                if not torch.equal(master.to(value), value):
                    continue
                del similar[index]
                if is_flat:
                    rest = candidate[value.numel() :]
                    unused[_first_value(rest, dtype)].insert(0, rest)
                yield name, master
                break


def _first_value(value: Tensor, dtype: torch.dtype) -> tuple[float, ...]:
    """Return a tuple, which is empty for an empty tensor."""
    return tuple(value.reshape(-1)[:1].to(dtype).tolist())
