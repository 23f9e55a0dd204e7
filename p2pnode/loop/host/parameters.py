"""Read and change the parameters that a training loop shares with its peers.

The loop may move, cast or shard its model at any time, so the parameters are looked up for each
use. Only the loop's thread may change them.
"""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn

from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.learning.changes import Changes
from p2pnode.learning.forward import remember
from p2pnode.loop.distributed.ranks import Ranks, placed_like
from p2pnode.loop.host.batch_statistics import using_batch_statistics
from p2pnode.loop.host.changes import add_in_place
from p2pnode.loop.host.master_weights import MasterWeights
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.streamed import copy_into, sources_of, widened
from p2pnode.protocols.encoding.tensors import HALF_DTYPES, Model, State
from p2pnode.protocols.spsa.parameters import keeping_memory


class SharedParameters:
    """The parameters `names` of `model`.

    Args:
        model: The model that the loop trains.
        names: Names of the parameters that are shared with peers.
        ranks: The processes of a distributed job, or None for a single process.

    Attributes:
        is_sharded: True if this process holds only a part of the model.
        device: Where the model was at the last `follow_model`.
        half_dtypes: The dtype of each half-precision parameter. These are exchanged in float32,
            because updates can be smaller than their last bit, and peers may use any precision.
        masters: The optimizer's precise copies of those parameters.
        gathered: Stands in for the parameters during an exchange of a sharded model, and after the
            loop of such a model has ended. Empty if they can no longer be read.

    Raises:
        ConfigError: A shared parameter is float64 or complex.
    """

    def __init__(self, model: nn.Module, names: frozenset[str], ranks: Ranks | None) -> None:
        self.model = model
        self.names = names
        self._pinned: State | None = None
        self._pinned_masters: State | None = None
        self.check_dtypes()
        self.is_sharded = ranks is not None and ranks.is_sharded
        self.device = next(iter(model.parameters())).device
        self.half_dtypes = _half_dtypes(self.live())
        self.masters = MasterWeights(model, is_sharded=self.is_sharded)
        self.gathered: State | None = None
        self._ranks = ranks
        self._shapes = {
            name: value.shape
            for name, value in tensors.parameters_of(model).items()
            if name in names
        }
        self._warned_layers_changed = False

    # Reading

    def live(self) -> State:
        """Return the shared parameters themselves, not copies."""
        return self._pinned or tensors.state_of(self.model, self.names)

    def _with_averages(self, state: Model) -> State:
        """A fitted model may also have pooled averages."""
        live = self.live()
        others = state.keys() - live.keys()
        found = tensors.named_tensors(self.model) if others else ()
        return live | {name: value for name, value in found if name in others}

    @contextmanager
    def pinned(self) -> Iterator[None]:
        """Look the parameters up only once, for a time in which the script does not run."""
        self._pinned = self.live()
        try:
            yield
        finally:
            self._pinned = None
            self._pinned_masters = None

    def read(self) -> State:
        """Return the shared parameters, whole but not copied. Don't modify them.

        Raises:
            RuntimeError: The layers have changed since the loop joined.
        """
        if self._pinned is None and self.have_layers_changed():
            raise RuntimeError("the model's layers have changed")
        return self.gathered or self.live()

    def view(self) -> Model:
        """Return the shared parameters, with float32 in place of half precision.

        The result follows later changes of the model. Only a sharded model is copied, which is a
        collective call.
        """
        return self.copy() if self.is_sharded else widened(self.live())

    def copy(self) -> State:
        """Copy the shared parameters to the CPU. This is a collective call for a sharded model."""
        if self.gathered is not None:
            return self.gathered
        state = State()
        with torch.no_grad():
            for name, value in self.read().items():
                dtype = torch.float32 if value.dtype in HALF_DTYPES else None
                state[name] = tensors.whole(value).to("cpu", dtype, copy=True)
        return state

    @contextmanager
    def gathering(self) -> Iterator[None]:
        """Let one rank read a sharded model in this context. This is a collective call."""
        self.gathered = self.copy() if self.is_sharded else None
        yield
        self.gathered = None

    def gather_final(self, *, collective: bool) -> bool:
        """Keep the parameters readable after `LoopModel.end`. Return False if they are lost."""
        if self.have_layers_changed() or (self.is_sharded and not collective):
            self.gathered = State()
            return False
        if self.is_sharded:
            self.gathered = None  # It is out of date if the loop has ended before.
            self.gathered = self.copy()
        return True

    # Changing

    def load(self, state: Model | None, *, permanently: bool = True) -> bool:
        """Load weights into the model. In a distributed job, all ranks load those of rank 0.

        Args:
            state: The weights, or None to leave the model unchanged.
            permanently: Whether training continues from these weights. If so, the optimizer's
                master weights are updated too.

        Returns:
            True if weights were loaded.
        """
        if self.have_layers_changed():
            return False
        has_state = state is not None
        if not (has_state if self._ranks is None else self._ranks.broadcast_int(int(has_state))):
            return False

        live = self.live()
        masters = self.masters.find(live) if permanently else []
        if self._ranks is None:
            targets = self._with_averages(state or {})
            for name, source in sources_of(state or {}).items():
                copy_into(targets[name].data, source)
        else:
            for name, value in self._ranks.broadcast_state(state, live):
                live[name].data.copy_(placed_like(value, live[name]))
        for name, master in masters:
            master.copy_(live[name].detach())
        return True

    def load_on_this_rank(self, state: Model) -> bool:
        """Like a temporary `load`, on one rank of a model that is not sharded."""
        if self.have_layers_changed():
            return False
        sources = sources_of(state)
        for name, value in self.live().items():
            copy_into(value.data, sources[name])
        return True

    @torch.no_grad()
    def add(self, changes: Changes) -> None:
        """Add changes to the parameters and to their master copies."""
        live = self.live()
        masters = self._pinned_masters
        if masters is None:  # Finding them takes a pass over the model.
            masters = dict(self.masters.find(live))
            self._pinned_masters = masters if self._pinned else None
        with self.masters.watching({name: live[name] for name in changes}):
            for name, change in changes.items():
                # Through `.data`: the loop may hold a graph for another backward pass (GANs).
                add_in_place(live[name].data, change, master=masters.get(name))

    @contextmanager
    def holding(self, state: Model, *, is_evaluated: bool = False) -> Iterator[None]:
        """Temporarily load weights, which normalize as in training unless the model `is_evaluated`.

        The model's buffers and gradients, and the training mode of each layer, are restored too.
        """
        # Through `.data`, as in `add`.
        live = {name: value.data for name, value in self._with_averages(state).items()}
        restore = remember([*live.values(), *(value.data for value in self.model.buffers())])
        modes = [(layer, layer.training) for layer in self.model.modules()]
        gradients = [(parameter, parameter.grad) for parameter in self.model.parameters()]
        try:
            for parameter, _ in gradients:
                parameter.grad = None
            for name, source in sources_of(state).items():
                copy_into(live[name], source)
            if is_evaluated:
                self.model.eval()
            torch.clear_autocast_cache()  # It may hold copies of the previous weights.
            with (
                torch.set_grad_enabled(torch.is_grad_enabled()),
                keeping_memory(self.model),
                using_batch_statistics(self.model),
            ):
                yield
        finally:
            # First, and through `train`, in which some layers undo a change of their weights.
            for layer, was_training in modes:
                if layer.training != was_training:
                    layer.train(was_training)
            restore()
            torch.clear_autocast_cache()
            for parameter, gradient in gradients:
                parameter.grad = gradient

    # Changes that the loop makes

    def follow_model(self) -> None:
        """Detect a move or a cast of the model, which trainers often make after `join`."""
        parameters = tensors.parameters_of(self.model)
        shared = {name: value for name, value in parameters.items() if name in self.names}
        self.device = next((value.device for value in parameters.values()), self.device)
        self.half_dtypes = _half_dtypes(shared)

    def have_layers_changed(self) -> bool:
        """Return True if layers were replaced or cast to float64, and warn once."""
        parameters = tensors.parameters_of(self.model)
        if not self._find_unsupported_dtypes() and all(
            name in parameters and parameters[name].shape == shape
            for name, shape in self._shapes.items()
        ):
            return False
        if not self._warned_layers_changed:
            self._warned_layers_changed = True
            warnings.warn(
                with_hints(
                    "the model's layers have changed since join(), so it no longer exchanges "
                    "updates",
                    "close the swarm, and join again for a new run",
                ),
                stacklevel=2,
            )
        return True

    def check_dtypes(self) -> None:
        if unsupported := self._find_unsupported_dtypes():
            name = min(unsupported)
            raise ConfigError(
                f"'{name}' is {unsupported[name]}, but a training loop shares only float32, "
                "bfloat16 and float16 parameters",
                "cast the model",
                "train it as a task with `p2pnode run`",
                code=ErrorCode.UNSUPPORTED_MODEL,
                subject="model",
            )

    def check_not_unfrozen(self, local_names: frozenset[str]) -> None:
        """Raise `ConfigError` if a trainable parameter is neither shared nor local."""
        known = self.names | local_names
        parameters = tensors.parameters_of(self.model).items()
        unfrozen = [name for name, value in parameters if value.requires_grad and name not in known]
        if unfrozen and not self.have_layers_changed():
            raise ConfigError(
                f"'{unfrozen[0]}' was frozen or absent at join(), so peers would never receive it",
                "let it require gradients during join(), and freeze it afterward until it is due",
                code=ErrorCode.UNSUPPORTED_MODEL,
                subject="model",
            )

    def _find_unsupported_dtypes(self) -> dict[str, torch.dtype]:
        """Updates are summed in float32, which would round wider parameters."""
        return {
            name: value.dtype
            for name, value in tensors.parameters_of(self.model).items()
            if name in self.names and value.dtype not in (torch.float32, *HALF_DTYPES)
        }


def _half_dtypes(state: Model) -> dict[str, torch.dtype]:
    return {name: value.dtype for name, value in state.items() if value.dtype in HALF_DTYPES}
