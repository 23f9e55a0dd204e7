"""The table of the built-in modes. A user's own mode is a `UserMode`.

Classes are imported lazily, so that commands that only name modes start quickly. The order matters:
the core calls modes in this order, and invitations encode a mode as its index in `LEARNING_MODES`,
so new modes go last.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, ClassVar

from p2pnode.protocols.registry import find, is_user_code

if TYPE_CHECKING:
    from p2pnode.protocols.learning_mode import LearningMode, ModeContext, ModeSettings


@dataclass(frozen=True, slots=True)
class Mode:
    """What the rest of the program needs to know about a mode.

    Attributes:
        implementation: Import path of its `LearningMode`.
        settings: Import path of its `ModeSettings`.
        trains: What the trainer produces. Empty for an auxiliary mode that runs beside any other.
        uses_optimizer: False if nodes learn from projected gradients alone.
    """

    implementation: str
    settings: str
    trains: str = ""
    uses_optimizer: bool = True

    @property
    def exchanges_models(self) -> bool:
        """True if nodes exchange whole models, and False if the model is the sum of a ledger."""
        return self.trains == "models"


_PACKAGE = "p2pnode.protocols"
MODES = {
    "models": Mode(
        f"{_PACKAGE}.gossip.mode:GossipMode",
        f"{_PACKAGE}.gossip.settings:GossipSettings",
        "models",
    ),
    "sparse": Mode(
        f"{_PACKAGE}.rounds.mode:LedgerMode",
        f"{_PACKAGE}.ledger.settings:SparseSettings",
        "sparse",
    ),
    "scalars": Mode(
        f"{_PACKAGE}.rounds.mode:LedgerMode",
        f"{_PACKAGE}.ledger.settings:ScalarsSettings",
        "scalars",
        uses_optimizer=False,
    ),
    "modest": Mode(
        f"{_PACKAGE}.modest.mode:ModestMode",
        f"{_PACKAGE}.modest.settings:ModestSettings",
        "models",
    ),
    "presence": Mode(
        f"{_PACKAGE}.records.presence:PresenceMode", f"{_PACKAGE}.records.presence:PresenceSettings"
    ),
    "running_statistics": Mode(
        f"{_PACKAGE}.records.running_statistics:RunningStatisticsMode",
        f"{_PACKAGE}.records.running_statistics:RunningStatisticsSettings",
    ),
    "final_refit": Mode(
        f"{_PACKAGE}.refit.final_mode:FinalRefitMode",
        f"{_PACKAGE}.refit.final_mode:FinalRefitSettings",
    ),
    "progress": Mode(
        f"{_PACKAGE}.rounds.planned.mode:ProgressMode",
        f"{_PACKAGE}.rounds.planned.mode:ProgressSettings",
    ),
    "statistics": Mode(
        f"{_PACKAGE}.records.statistics_mode:StatisticsMode",
        f"{_PACKAGE}.records.statistics_mode:StatisticsSettings",
    ),
    "labels": Mode(
        f"{_PACKAGE}.records.label_mode:LabelMode", f"{_PACKAGE}.records.label_mode:LabelSettings"
    ),
    "setup": Mode(
        f"{_PACKAGE}.records.setup_mode:SetupMode", f"{_PACKAGE}.records.setup_mode:SetupSettings"
    ),
}
# The modes that users choose from.
LEARNING_MODES = {name: mode for name, mode in MODES.items() if mode.trains}


@dataclass(frozen=True, slots=True)
class UserMode:
    """The `ModeSettings` of a user's own mode, which has the trainer and settings of `models` mode.

    Attributes:
        name: Nodes exchange models only if their modes have the same name.
        create: Returns a new instance of the mode.
    """

    mode: ClassVar[str] = "models"

    name: str
    create: Callable[[ModeContext], LearningMode]


def base_mode(mode: object) -> str:
    """Return the name of a built-in mode unchanged, and "models" for a user's own mode."""
    return UserMode.mode if is_user_code(mode) else str(mode)


def make_settings(mode: str, options: Mapping[str, object]) -> ModeSettings:
    """Build a mode's settings from those `options` for which it has a field."""
    settings_type = find("mode", {name: spec.settings for name, spec in MODES.items()}, mode)
    known = {field.name for field in fields(settings_type)}
    settings: ModeSettings = settings_type(
        **{name: value for name, value in options.items() if name in known}
    )
    return settings


def make_modes(settings: Sequence[Any], context: ModeContext) -> tuple[LearningMode, ...]:
    """Create one mode per settings object.

    Raises:
        ValueError: Some settings belong to no mode, or two belong to the same one.
    """
    by_name = {getattr(item, "mode", ""): item for item in settings}
    if len(by_name.keys() & MODES.keys()) != len(settings):
        raise ValueError(
            "expected settings for distinct, known modes, got "
            f"{[type(item).__name__ for item in settings]}"
        )
    return tuple(_make_mode(by_name[name], context) for name in MODES if name in by_name)


def _make_mode(settings: ModeSettings, context: ModeContext) -> LearningMode:
    if isinstance(settings, UserMode):
        return settings.create(context)
    mode: LearningMode = resolve_name(MODES[settings.mode].implementation)(settings, context)
    return mode
