"""All modes that a node can learn in. A new one is a package and an entry here.

Owns what the rest of the program must know of a mode: its trainer's output, and the keys of the
config that it uses. Classes are imported on demand, so that a command that only names modes starts
quickly. The core calls modes in this order, so it is part of what a seed determines. Invitations
contain a mode's place in `LEARNING_MODES`: new ones come last.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any

from p2pnode.protocols.registry import find

if TYPE_CHECKING:
    from p2pnode.protocols.learning_mode import LearningMode, ModeContext, ModeSettings


@dataclass(frozen=True, slots=True)
class Mode:
    """Description of a mode.

    `made_by`, `settings`: the places of its `LearningMode` and its `ModeSettings`.

    `trains`: the trainer's output; empty for a mode that runs beside any other. `keys`: those keys
    of the config that only some modes use.
    """

    made_by: str
    settings: str
    trains: str = ""
    keys: frozenset[str] = frozenset()
    uses_optimizer: bool = True

    @property
    def exchanges_models(self) -> bool:
        """Return True if nodes exchange models; else the model is the sum of a ledger's entries."""
        return self.trains == "models"


_MERGES = frozenset({"merge", "encoding", "merge_tolerance", "local_steps", "evaluate_alone"})
_HERE = "p2pnode.protocols"
MODES = {
    # Before each update.
    "budgets": Mode(
        f"{_HERE}.presence.privacy_budgets:PrivacyBudgetMode",
        f"{_HERE}.presence.privacy_budgets:PrivacyBudgetSettings",
    ),
    "models": Mode(
        f"{_HERE}.gossip.mode:GossipMode",
        f"{_HERE}.gossip.settings:GossipSettings",
        "models",
        _MERGES | {"fan_out", "merge_inputs_max", "merge_momentum"},
    ),
    "sparse": Mode(
        f"{_HERE}.ledger.mode:LedgerMode",
        f"{_HERE}.ledger.settings:SparseSettings",
        "sparse",
        frozenset({"byzantine_max", "evaluate_alone"}),
    ),
    "scalars": Mode(
        f"{_HERE}.ledger.mode:LedgerMode",
        f"{_HERE}.ledger.settings:ScalarsSettings",
        "scalars",
        frozenset({"byzantine_max", "local_steps", "batch_entries", "batch_wait_s"}),
        uses_optimizer=False,
    ),
    "modest": Mode(
        f"{_HERE}.modest.mode:ModestMode",
        f"{_HERE}.modest.settings:ModestSettings",
        "models",
        _MERGES | {"trainers"},
    ),
    "presence": Mode(
        f"{_HERE}.presence.mode:PresenceMode", f"{_HERE}.presence.mode:PresenceSettings"
    ),
}
# Those that people choose from.
LEARNING_MODES = {name: mode for name, mode in MODES.items() if mode.trains}


def modes_using(key: str) -> tuple[str, ...]:
    """Return the modes that use a key of the config; empty where all do."""
    return tuple(name for name, mode in LEARNING_MODES.items() if key in mode.keys)


def make_settings(mode: str, options: Mapping[str, object]) -> ModeSettings:
    """Return the settings of the mode named `mode`, with those of `options` that it has a field
    for.
    """
    kind = find("mode", {name: spec.settings for name, spec in MODES.items()}, mode)
    known = {field.name for field in fields(kind)}
    settings: ModeSettings = kind(
        **{name: value for name, value in options.items() if name in known}
    )
    return settings


def make_modes(settings: Sequence[Any], context: ModeContext) -> tuple[LearningMode, ...]:
    """Create a mode for each of `settings`.

    Raises ValueError for settings of no mode, and for two of the same mode.
    """
    given = {getattr(one, "mode", ""): one for one in settings}
    if len(given.keys() & MODES.keys()) != len(settings):
        raise ValueError(
            f"settings of one mode each are wanted, not {[type(one).__name__ for one in settings]}"
        )
    places = {name: mode.made_by for name, mode in MODES.items()}
    return tuple(
        find("mode", places, name)(given[name], context) for name in MODES if name in given
    )
