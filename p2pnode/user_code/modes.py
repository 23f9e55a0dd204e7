"""Load a user's learning mode, which takes the place of `models` mode in a node's core."""

from collections.abc import Mapping
from inspect import isclass

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.learning_mode import LearningMode, ModeContext, ModeSettings
from p2pnode.protocols.modes import UserMode, base_mode, make_settings
from p2pnode.protocols.pausing import PausableMode
from p2pnode.protocols.registry import is_user_code
from p2pnode.user_code.loading import load_code, name_of, reporting_user_errors, unbound


def mode_settings(mode: object, options: Mapping[str, object]) -> ModeSettings:
    """Like `make_settings`, but `mode` may also be a subclass of `LearningMode`, or name one.

    Raises:
        ConfigError: `mode` is something else.
    """
    settings = make_settings(base_mode(mode), options)
    if not is_user_code(mode):
        return settings
    code = load_code("mode", mode)
    mode_class = unbound(code)
    if not (isclass(mode_class) and LearningMode in mode_class.__mro__):
        raise ConfigError(
            f"mode '{name_of(mode)}' is no subclass of LearningMode",
            "see examples/research/random_walk.py",
            code=ErrorCode.INVALID_VALUE,
            subject="mode",
        )

    def create(context: ModeContext) -> LearningMode:
        with reporting_user_errors("mode", f"creating mode '{name_of(mode)}' failed"):
            instance: LearningMode = code(settings, context)
            _ = (
                instance.messages,
                instance.events,
                float(instance.deadline),
            )  # The core needs these.
        return PausableMode(instance, context)

    return UserMode(mode_class.__name__, create)
