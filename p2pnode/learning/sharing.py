"""Choose the tensors that are shared with peers: the trained ones, unless `share` excludes them.

Other buffers travel only once, with the initial weights, except that `sparse` mode pools running
statistics. Frozen parameters are covered by the schema's digest, and are never sent.

Sources: partial model personalization (Pillutla et al. 2022, arXiv 2204.03809), and
parameter-efficient fine-tuning.
"""

import difflib
from collections.abc import Callable, Collection, Iterable

import torch
from torch import nn
from torch.nn.modules.loss import _Loss
from torch.nn.parameter import is_lazy

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding.tensors import SENT, buffers_of, is_sharded, parameters_of

Share = Collection[str] | Callable[[str], bool] | None  # See `Task.share`.


def select_shared(
    model: nn.Module,
    share: Share,
    learned: Collection[str] = (),
    *,
    code: ErrorCode = ErrorCode.INVALID_TASK,
) -> frozenset[str]:
    """Return the names of the tensors that are shared with peers.

    Args:
        model: The model.
        share: The user's choice.
        learned: Names of buffers that training changes, such as codebooks.
        code: The code of the error.

    Raises:
        ConfigError: `share` selects no tensor, or an unknown one.
    """
    parameters = parameters_of(model)
    trained = _trained_names(model) | set(learned)
    if share is None:
        return frozenset(trained)
    chosen = _chosen(share, trained)
    if unknown := sorted(chosen - trained):
        similar = difflib.get_close_matches(unknown[0], trained, 1) or sorted(trained)[:1]
        raise ConfigError(
            f"share names '{unknown[0]}', which isn't trained",
            f"name parameters such as '{similar[0]}'",
            code=code,
            subject="share",
        )
    local_ids = {id(parameters[name]) for name in trained - chosen if name in parameters}
    # A tied tensor stays local under all of its names.
    chosen = {name for name in chosen if id(parameters.get(name)) not in local_ids}
    if not chosen:
        raise ConfigError(
            "share leaves nothing to exchange",
            "select at least one trainable parameter",
            code=code,
            subject="share",
        )
    return frozenset(chosen)


def shared_buffer_names(model: nn.Module, share: Share, shared: Collection[str]) -> frozenset[str]:
    """Return the names of the buffers whose initial values must match on all members.

    These are all buffers except for a loss's class weights, and those that
    are in `shared` already. If `share` is a function, it is called for each. If it is a list, the
    buffers of local layers stay local too.
    """
    local_ids = {
        id(value)
        for layer in model.modules()
        if isinstance(layer, _Loss)
        for value in layer.buffers()
    }
    names = {
        name
        for name, value in buffers_of(model).items()
        if name not in shared and id(value) not in local_ids
        if _is_dense(value) and value.dtype in SENT
    }
    if share is None:
        return frozenset(names)
    if callable(share):
        return frozenset(filter(share, names))
    local_layers = _layers(_trained_names(model)) - _layers(shared)
    return frozenset(name for name in names if local_layers.isdisjoint(_layers([name])))


def _trained_names(model: nn.Module) -> set[str]:
    return {name for name, value in parameters_of(model).items() if value.requires_grad}


def _chosen(share: Collection[str] | Callable[[str], bool], trained: Collection[str]) -> set[str]:
    if callable(share):
        return set(filter(share, trained))
    return {share} if isinstance(share, str) else set(share)


def _layers(names: Iterable[str]) -> set[str]:
    """Return the names of all layers that contain one of these tensors."""
    return {name[:end] for name in names for end, letter in enumerate(name) if letter == "."}


def _is_dense(value: torch.Tensor) -> bool:
    if is_lazy(value) or is_sharded(value):
        return False
    return value.layout == torch.strided and not value.is_meta
