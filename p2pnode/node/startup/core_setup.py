"""Create a node's protocol core from its config and its trainer's startup report."""

import random
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from hashlib import sha256

from p2pnode.config.config import CUSTOM_LOOP, Config
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.disclosure import disclosed_samples
from p2pnode.ipc.messages import Ready
from p2pnode.network.transport import Transport
from p2pnode.node.persistence.start_number import start_number
from p2pnode.node.reporting.status import installed_version
from p2pnode.node.startup.run_entry import RunEntry
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.saved_state import EMPTY_SAVED_STATE, SavedState
from p2pnode.protocols.api.settings import CoreSettings
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.encoding import with_encoding
from p2pnode.protocols.encoding.outline import ENTRIES, STATISTICS
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.modes import UserMode
from p2pnode.protocols.records.label_mode import LabelSettings
from p2pnode.protocols.records.presence import PresenceSettings
from p2pnode.protocols.records.running_statistics import RunningStatisticsSettings
from p2pnode.protocols.records.setup_mode import SetupSettings
from p2pnode.protocols.records.statistics_mode import StatisticsSettings
from p2pnode.protocols.refit.final_mode import FinalRefitSettings
from p2pnode.protocols.rounds.planned.mode import ProgressSettings
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import RUN_BYTES, SCHEMA_BYTES, RunNotice, RunStage
from p2pnode.status.measurements import NodeInfo
from p2pnode.storage.database import LEDGER_FILE
from p2pnode.storage.store import Store
from p2pnode.user_code.modes import mode_settings

# The default for `local_steps`, which `sparse` mode doesn't use. In `models` mode, early rounds are
# shorter, and `RoundLength` may lengthen rounds.
LOCAL_STEPS = 20
NEW_RUN_GRACE_S = 0.001  # Effectively zero, but limits must be positive.
_NO_MODEL = Digest(sha256(b"p2pnode/1 no model yet").digest())


@dataclass(frozen=True, slots=True)
class CorePlan:
    """What a core learns, and the state that it starts from."""

    settings: CoreSettings
    model: ModelState
    saved: SavedState = EMPTY_SAVED_STATE


def plan_without_model(
    config: Config, info: NodeInfo, *, run: bytes | None, notice: RunNotice
) -> CorePlan:
    """Plan a core that exchanges only statistics, with the members that pass the same `run`.

    Without a `run`, the core is choosing one, and all members are its visitors.
    """
    settings = CoreSettings(
        swarm=config.swarm,
        schema=_NO_MODEL[:SCHEMA_BYTES],
        samples=0,
        model_bytes_max=1,
        run=secrets.token_bytes(RUN_BYTES) if run is None else run,
        run_notice=notice,
        is_choosing=run is None,
        limits=config.bounds,
        modes=(StatisticsSettings(info.name),),
    )
    return CorePlan(settings, ModelState(_NO_MODEL, 1))


def plan_learning(
    config: Config,
    info: NodeInfo,
    *,
    store: Store,
    ready: Ready,
    saved_state: SavedState,
    entry: RunEntry,
) -> CorePlan:
    """Plan the core of a node whose trainer has started."""
    checkpoint = store.checkpoints.newest
    model = ModelState(
        ready.digest,
        ready.size,
        age=checkpoint.age if checkpoint else 0,
        steps=ready.steps,
        sequence=start_number(store),
        privacy=ready.spent,
    )
    values = {spec.name: getattr(config, spec.name) for spec in fields(config)}
    values |= {
        "local_steps": config.local_steps or LOCAL_STEPS,
        # The choice of a round's length depends on the losses.
        "adapts_steps": not (config.local_steps or ready.is_private),
        "code": ready.code,
        "is_loop": config.task == CUSTOM_LOOP,
    }
    learning = mode_settings(config.mode, values)
    schema = ready.schema_digest
    outline = ready.outline
    # Peers connect only if their schemas match. The trainer reports the same schema for all modes
    # that exchange models, although their messages differ, so add the mode to it.
    if config.mode != config.mode_spec.trains:
        name = learning.name if isinstance(learning, UserMode) else config.mode
        schema = with_encoding(schema, name)
        outline = (*outline, f"{ENTRIES} {name}")
    has_ledger = not config.mode_spec.exchanges_models
    modes = [
        learning,
        ProgressSettings(
            name=info.name if config.share_status else "",
            kind=entry.notice.kind,
            plan=config.steps,
            patience_s=config.patience_s,
            min_members=max(entry.request.min_members, config.min_members),
            trains=not config.evaluate_only,
            is_loop=config.task == CUSTOM_LOOP,
            is_successor=entry.run.is_successor,
            gradient_bytes=entry.request.gradient_bytes,
            has_ledger=has_ledger,
            keeps_pace=config.mode == "sparse",
        ),
        StatisticsSettings(info.name),
    ]
    if config.mode == "sparse":
        setup = SetupSettings(
            name=info.name if config.share_status else "",
            is_starter=entry.is_starter,
            repeats=entry.repeats_setup_check,
            trains=not config.evaluate_only,
            check_setup=config.check_setup,
        )
        labels = LabelSettings(
            summarizes=config.check_labels and not ready.is_private,
            may_drop=not entry.request.gradient_bytes,
        )
        modes += [setup, labels]
    if not (has_ledger or isinstance(learning, UserMode)):
        modes.append(FinalRefitSettings(sends=config.refit and not config.evaluate_only))
    if config.share_status:
        modes.append(PresenceSettings(info.name, ready.metric, installed_version()))
    if ready.channels:
        modes.append(RunningStatisticsSettings(ready.channels, has_ledger=has_ledger))
        outline = (*outline, f"{STATISTICS} {ready.channels}")
        schema = with_encoding(schema, outline[-1])
    limits = config.bounds
    if not entry.may_be_stale:  # It need not wait for a peer's ledger.
        limits = replace(limits, startup_grace_s=NEW_RUN_GRACE_S)
    settings = CoreSettings(
        swarm=config.swarm,
        schema=schema,
        samples=disclosed_samples(ready.samples, is_private=ready.is_private),
        limits=limits,
        modes=tuple(modes),
        model_bytes_max=ready.size_max,
        outline=outline,
        classes=ready.classes,
        traits=ready.traits,
        run=entry.notice.run,
        run_notice=replace(entry.notice, stage=RunStage.TRAINING),
    )
    return CorePlan(settings, model, saved_state)


def build_core(
    plan: CorePlan, *, store: Store, roster: Roster, transport: Transport, rng: random.Random
) -> Core:
    """Create the core.

    Raises:
        ConfigError: The saved ledger is inconsistent.
    """
    with _reporting_damaged_ledger(store):
        return Core(
            identity=Identity(store.seed),
            settings=plan.settings,
            model=plan.model,
            randomness=rng,
            now=time.monotonic(),
            addresses=transport.addresses,
            contacts=store.peers(),
            saved=plan.saved,
            roster=roster,
        )


def enter_run(core: Core, plan: CorePlan, *, store: Store) -> None:
    """Give a model to a core that has had none.

    Raises:
        ConfigError: The saved ledger is inconsistent.
    """
    with _reporting_damaged_ledger(store):
        core.enter_run(plan.settings, plan.model, plan.saved, time.monotonic())


@contextmanager
def _reporting_damaged_ledger(store: Store) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise ConfigError(
            f"the ledger in {store.checkpoints.directory.with_name(LEDGER_FILE)} is inconsistent "
            f"({error})",
            "move that file away, and peers will resend its content",
            code=ErrorCode.DAMAGED_FILE,
        ) from None
