"""The checks of a model and its optimizer that scripts, tasks and simulations have in common.

docs/design/core.md lists all checks, and the ways in that use each.
"""

from collections.abc import Iterable
from itertools import chain

from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from p2pnode.errors import ConfigError, ErrorCode

SHAPES_SHOWN_MAX = 3


def check_model(model: nn.Module, *, code: ErrorCode) -> None:
    """Raise `ConfigError` with `code` if a model can't be trained."""

    def refusal(line: str, *hints: str) -> ConfigError:
        return ConfigError(line, *hints, code=code, subject="model")

    for name, value in chain(model.named_parameters(), model.named_buffers()):
        if value.is_meta:
            line = f"'{name}' is on the meta device, without values"
            raise refusal(line, "load the model's weights first")
        if not is_lazy(value) and value.is_inference():
            line = f"'{name}' can't be trained"
            raise refusal(line, "create the model outside torch.inference_mode()")
    if not any(parameter.requires_grad for parameter in model.parameters()):
        raise refusal(
            "the model has no trainable parameters",
            "check that not all are frozen",
            "if its layers are in a plain list, use nn.ModuleList",
        )


def check_optimizer(optimizer: Optimizer) -> None:
    """Raise `ConfigError` for a Schedule-Free optimizer (Defazio et al. 2024, arXiv 2405.15682)."""
    # `ScheduleFreeWrapper` is no optimizer, but its first step adds the others to the one inside.
    marks = ({"train_mode"}, {"lr_max", "weight_sum"})
    if any(keys <= group.keys() for keys in marks for group in optimizer.param_groups):
        raise ConfigError(
            f"the optimizer {type(optimizer).__name__} is schedule-free: it computes the model to "
            "evaluate from its own copy of the weights, which lacks the peers' updates",
            "use AdamW or SGD with a learning-rate schedule",
            code=ErrorCode.UNSUPPORTED_MODEL,
            subject="optimizer",
        )


def optimized_by(optimizer: Optimizer) -> list[Tensor]:
    """Return the tensors of all parameter groups."""
    return [value for group in optimizer.param_groups for value in group["params"]]


def describe_outsiders(trained: Iterable[Tensor], model: nn.Module) -> str:
    """Describe the trained tensors that are no part of `model`, or return "" if there are none.

    No peer receives such a tensor, and no checkpoint holds it. The float32 copy that an optimizer
    may keep of a half-precision parameter does not count.
    """
    inside = {id(value) for value in model.parameters()}
    half_shapes = {value.shape for value in model.parameters() if value.element_size() == 2}
    shapes = [
        str(list(value.shape))
        for value in trained
        if value.requires_grad and id(value) not in inside and value.shape not in half_shapes
    ]
    if not shapes:
        return ""
    listed = ", ".join(shapes[:SHAPES_SHOWN_MAX]) + (", …" if shapes[SHAPES_SHOWN_MAX:] else "")
    return (
        f"an optimizer trains tensors outside the model (shapes {listed}), which no peer receives"
    )
