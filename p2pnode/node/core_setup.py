"""Create a node's protocol core from its config and its trainer's startup report."""

from __future__ import annotations

import random
import time
from dataclasses import fields, replace

from p2pnode.config.config import Config
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.monitoring.sinks.base import NodeInfo
from p2pnode.network.transport import Transport
from p2pnode.node.start_number import start_number
from p2pnode.node.status import installed_version
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.settings import CoreSettings
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.encoding import with_encoding
from p2pnode.protocols.encoding.outline import ENTRIES
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.modes import make_settings
from p2pnode.protocols.presence.mode import PresenceSettings
from p2pnode.protocols.presence.privacy_budgets import PrivacyBudgetSettings
from p2pnode.protocols.presence.sums_mode import SumsSettings
from p2pnode.protocols.wire.identity import Identity
from p2pnode.storage.database import STATE_FILE
from p2pnode.storage.store import Store
from p2pnode.training.messages import Ready
from p2pnode.training.privacy.disclosure import disclosure_for

# The default for `local_steps`, which `sparse` mode doesn't use. In `models` mode, early rounds are
# shorter, and `RoundLength` may lengthen rounds.
LOCAL_STEPS = 20
NEW_SWARM_GRACE_S = 0.001  # Effectively zero, but limits must be positive.


def build_core(
    config: Config,
    *,
    info: NodeInfo,
    identity: Identity,
    store: Store,
    roster: Roster,
    ready: Ready,
    transport: Transport,
    rng: random.Random,
    saved_state: SavedState,
    trains_continuously: bool,
    is_new_swarm: bool,
) -> Core:
    """Create the core.

    Raises:
        ConfigError: The saved ledger is inconsistent.
    """
    checkpoint = store.checkpoints.newest
    model = ModelState(
        ready.digest,
        ready.size,
        age=checkpoint.age if checkpoint else 0,
        steps=ready.steps,
        sequence=start_number(store),
    )
    schema = ready.schema_digest
    outline = ready.outline
    # Peers connect only if their schemas match. The trainer reports the same schema for `modest`
    # and `models` mode, whose messages differ, so add the mode to it.
    if config.mode != config.mode_spec.trains:
        schema = with_encoding(schema, config.mode)
        outline = (*outline, f"{ENTRIES} {config.mode}")
    values = {spec.name: getattr(config, spec.name) for spec in fields(config)}
    values |= {
        "local_steps": config.local_steps or LOCAL_STEPS,
        "code": ready.code,
        "trains_continuously": trains_continuously,
    }
    modes = [
        make_settings(config.mode, values),
        PrivacyBudgetSettings(ready.spent),
        SumsSettings(info.name),
    ]
    if config.share_status:
        modes.append(PresenceSettings(info.name, ready.metric, installed_version()))
    limits = config.bounds
    if is_new_swarm and ready.buffer is not None:
        # Skip the usual wait for peers' ledgers. A new swarm has none, and the program that fills
        # the `SampleBuffer` is waiting for trained weights.
        limits = replace(limits, startup_grace_s=NEW_SWARM_GRACE_S)
    settings = CoreSettings(
        swarm=config.swarm,
        schema=schema,
        samples=disclosure_for(ready.spent).sample_count(ready.samples),
        limits=limits,
        modes=tuple(modes),
        model_bytes_max=ready.size_max,
        outline=outline,
        classes=ready.classes,
        traits=ready.traits,
    )
    try:
        return Core(
            identity=identity,
            settings=settings,
            model=model,
            randomness=rng,
            now=time.monotonic(),
            addresses=transport.addresses,
            contacts=store.peers(),
            saved=saved_state,
            roster=roster,
        )
    except ValueError as error:
        raise ConfigError(
            f"the ledger in {store.directory / STATE_FILE} is inconsistent ({error}); move that "
            "file away, and peers will resend its content",
            code=ErrorCode.DAMAGED_LEDGER,
        ) from None
