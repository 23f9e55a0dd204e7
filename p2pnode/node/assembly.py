"""Parts of a node, and the order in which they are made and started.

Owns the order of starting: directory, training process and transport at once, then the core that
needs all of them. Every started part is on the caller's stack, so a failure half-way leaves nothing
behind.
"""

from __future__ import annotations

import asyncio
import copy
import importlib
import logging
import random
import re
import secrets
import socket
import sqlite3
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from dataclasses import dataclass, fields, replace
from functools import partial
from hashlib import sha256
from pathlib import Path
from threading import Thread
from typing import Any

from p2pnode.config.config import DEFAULT_TRAINER, Config
from p2pnode.config.invitation import AUTO, DEFAULT_MODE, MODELS_MODE, SwarmMode
from p2pnode.config.multiaddr import EVERY_IPV6, network_ips, with_ipv6
from p2pnode.config.privacy import coarse, few_samples_warning
from p2pnode.config.units import Rates, format_size
from p2pnode.errors import ConfigError
from p2pnode.monitoring.sinks.recorder import MetricsRecorder, NodeInfo
from p2pnode.network.access import key_file
from p2pnode.network.access.joining import join_or_create, settle, undo_join
from p2pnode.network.access.keyring import Keyring
from p2pnode.network.access.policy import WAITING, Access, OpenAccess
from p2pnode.network.admission import AdmissionCheck
from p2pnode.network.dial_trace import ADDRESSES_MAX
from p2pnode.network.discovery.interface import NodeContext
from p2pnode.network.discovery.registry import enabled_sources
from p2pnode.network.discovery.runner import Discovery
from p2pnode.network.discovery.sources import StaticAddresses
from p2pnode.network.limits import TransportLimits
from p2pnode.network.transport import OnEvent, Transport
from p2pnode.node.checkpointing import CheckpointWriter, recover, verified
from p2pnode.node.daily_limits import ActiveHours, DailyDataCap
from p2pnode.node.disk_writer import AccessWriter, DiskWriter, LedgerWriter
from p2pnode.node.driver import Components, CoreDriver
from p2pnode.node.history_writer import HistoryWriter
from p2pnode.node.ledger_jobs import LedgerJobs
from p2pnode.node.status import installed_version, name_of
from p2pnode.node.training_queue import TrainingQueue, threads_of
from p2pnode.node.uploads import Uploads
from p2pnode.protocols.api.events import Admit
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.settings import CoreSettings, swarm_digest
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.encoding import with_encoding
from p2pnode.protocols.encoding.outline import ENTRIES
from p2pnode.protocols.ledger.mode import LedgerMode
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.modes import LEARNING_MODES, make_settings
from p2pnode.protocols.presence.budgets import PrivacyBudgetSettings
from p2pnode.protocols.presence.mode import PresenceSettings
from p2pnode.protocols.wire.entries import SavedLedger
from p2pnode.protocols.wire.identity import START_BITS, Identity, peer_text
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.checkpoints import BestModel
from p2pnode.storage.directory import SWARM_WEIGHTS_FILE
from p2pnode.storage.store import STATE_FILE, Store
from p2pnode.tasks.loading import place_and_name
from p2pnode.training import find_program
from p2pnode.training.attached import CUSTOM_LOOP, AttachedLoop
from p2pnode.training.errors import TrainerError, last_line
from p2pnode.training.messages import Ready, TrainerSettings
from p2pnode.training.supervisor import TrainingProcess
from p2pnode.training.trainer import Trainer

log = logging.getLogger(__name__)

TransportFactory = Callable[[bytes, AdmissionCheck], Transport]

CLOCK_S_MAX = 0xF0 << 24  # 2097: a later clock is wrong, and numbers must be left for later starts
_START = "start"  # the note with the number of the last start
# In a row, where the config has no number; then `TrainingQueue` may make more of them.
LOCAL_STEPS = 20


@dataclass(frozen=True, slots=True)
class Overrides:
    """Factories of the parts that tests and measurements replace."""

    transport: TransportFactory | None = None  # libp2p
    # A process with the config's program.
    trainer: Callable[[TrainerSettings, Path], Trainer] | None = None
    # Entered once this node holds its data directory.
    beside: Callable[[], AbstractAsyncContextManager[Any]] | None = None


def _own_trainer(config: Config, task: str) -> Callable[[TrainerSettings, Path], Trainer]:
    """Return the factory of the trainer for `task`.

    Raises ConfigError for a typo, before a swarm is created for it.
    """
    if task == CUSTOM_LOOP:
        return AttachedLoop
    if config.trainer == DEFAULT_TRAINER:
        place_and_name(task)
    return partial(TrainingProcess, program=find_program(config.trainer))


def _ledger_jobs(
    core: Core,
    trainer: Trainer,
    blobs: Blobs,
    driver: CoreDriver,
    restored: SavedLedger | None,
    steps: int,
) -> LedgerJobs:
    ledger = core.mode(LedgerMode)
    entries = ledger.entries if ledger else tuple
    snapshot = restored.ledger_checkpoint if restored else None
    name = lambda peer: name_of(core.status(time.monotonic()), peer)  # noqa: E731
    return LedgerJobs(trainer, blobs, driver.post_event, snapshot, entries, steps, name)


async def build_node(
    config: Config,
    task: str,
    overrides: Overrides,
    addresses: StaticAddresses,
    driver: CoreDriver,
    stack: AsyncExitStack,
) -> Components:
    """Return every part, started; `stack` closes them, the last first.

    `driver`: gets the core later. Raises ConfigError.
    """
    new_trainer = overrides.trainer or _own_trainer(config, task)
    records = await DiskWriter.open(config.data_dir)
    stack.push_async_callback(records.close)
    if overrides.beside is not None:
        await stack.enter_async_context(overrides.beside())
    store = records.store
    identity = Identity(records.store.seed)
    # Also when the node doesn't start: the next start no longer has them.
    stack.callback(store.log_warnings)
    blobs = Blobs(config.data_dir / "blobs", config.bounds.fetch_bytes_max)
    memory = await _recover(store, blobs, config)
    stack.callback(_empty_quietly, blobs)
    former = key_file.load(store.directory)
    # Between two loops nobody would add entries.
    waits_for_loops = task == CUSTOM_LOOP and overrides.trainer is None
    access = join_or_create(config, store, MODELS_MODE.mode if waits_for_loops else DEFAULT_MODE)
    # from here on `undo_join` must follow a failure
    access_writer = _follow(access, records, driver) if isinstance(access, Access) else None
    _look_for_members(access, addresses, identity)
    creates = (
        isinstance(access, Access) and access.is_alone and access.swarm_mode.mode == DEFAULT_MODE
    )
    # Its task may still choose another protocol.
    may_choose = creates and not waits_for_loops and config.mode == AUTO
    config = _settled(config, access, store, former)
    info = NodeInfo(
        config.name or peer_text(identity.peer)[-8:],
        peer_text(identity.peer),
        config.swarm,
        config.data_dir,
    )
    make_trainer = partial(
        new_trainer, trainer_settings(config, task, store, may_choose=may_choose), blobs.directory
    )
    fetch = partial(
        _fetch_initial_weights,
        config,
        store,
        access if overrides.transport is None else None,
        former,
    )
    starting = asyncio.create_task(
        _start_trainer(make_trainer, fetch, stack, is_loop=task == CUSTOM_LOOP)
    )
    try:
        metrics = MetricsRecorder(config.metrics, info)
        stack.push_async_callback(metrics.stop)
        await metrics.start()
        transport = await start_transport(
            config, store, overrides.transport, access, driver.on_transport_event
        )
        stack.push_async_callback(transport.stop)
        data_cap = DailyDataCap(config.data_cap_bytes, records, transport, driver.post_event)
        stack.push_async_callback(data_cap.save)
        stack.push_async_callback(transport.stop)  # before the count is saved for the last time
        # While the training process starts.
        memory = await asyncio.to_thread(verified, blobs, memory)
        trainer, ready, is_new = await starting
        if may_choose and ready.mode != DEFAULT_MODE:
            config = _with_mode(config, access, store, ready.mode)
        _check_trainer(config, ready, is_loop=task == CUSTOM_LOOP)
        # To which every signature is bound.
        scope = swarm_digest(config.swarm) + ready.schema_digest
        # No member has entries of other initial weights.
        load = partial(store.ledger.load, scope, replacing=is_new)
        restored = await records.do(load) if not config.mode_spec.exchanges_models else None
    except BaseException as error:
        undo_join(store, former, access)
        raise _no_start(error) if isinstance(error, TrainerError) else error from None
    finally:
        starting.cancel()
        await asyncio.gather(starting, return_exceptions=True)
    blobs.own(ready.digest, ready.leaves)
    rng = random.Random(secrets.randbits(128))
    sources = enabled_sources(
        NodeContext(
            config, identity.peer, access.rendezvous, transport, partial(records.do, store.peers)
        )
    )
    discovery = Discovery(
        {"join": addresses, **sources}, driver.add_addresses, driver.needs_peers, rng
    )
    memory = replace(memory, ledger=restored or memory.ledger)
    core = _core(
        config,
        info,
        identity,
        store,
        access.roster,
        ready,
        transport,
        rng,
        memory,
        trains_continuously=task == CUSTOM_LOOP,
    )
    ledger_jobs = _ledger_jobs(core, trainer, blobs, driver, restored, ready.steps)
    schema = ready.schema_digest.hex()
    checkpoints = CheckpointWriter(
        records,
        blobs,
        schema,
        driver.snapshot,
        lambda: core.saved_state(time.monotonic()),
    )
    best = BestModel(
        store.directory, ready.metric, lower_is_better=ready.lower_is_better, schema=schema
    )
    jobs = TrainingQueue(
        config,
        trainer,
        ready,
        blobs,
        checkpoints,
        driver.post_event,
        driver.snapshot,
        ledger_jobs,
        best,
    )
    history = HistoryWriter(info, is_share=ready.is_share)
    stack.push_async_callback(history.write)
    if access_writer is not None:
        stack.push_async_callback(access_writer.settle)  # not after a failed start: see `undo_join`
    return Components(
        config,
        info,
        identity,
        access,
        records,
        blobs,
        trainer,
        ready,
        transport,
        data_cap,
        ActiveHours(config.hours, data_cap.rest, jobs.rest),
        Uploads(blobs, transport, config.rates.upload),
        jobs,
        checkpoints,
        discovery,
        metrics,
        history,
        core,
        LedgerWriter(records, store.ledger) if restored else None,
    )


async def _start_trainer(
    make: Callable[[], Trainer],
    fetch: Callable[[], Awaitable[bool]],
    stack: AsyncExitStack,
    *,
    is_loop: bool,
) -> tuple[Trainer, Ready, bool]:
    """Start a trainer at the swarm's initial weights, and tell whether they have just replaced the
    node's own.

    A loop has written its own by now; a task writes them when it starts.
    """
    stack.push_async_callback((trainer := make()).stop)
    is_new = is_loop and await fetch()
    ready = await trainer.start()
    if not is_loop and (is_new := await fetch()):
        await trainer.stop()
        stack.push_async_callback((trainer := make()).stop)
        ready = await trainer.start()
    return trainer, ready, is_new


async def _fetch_initial_weights(
    config: Config, store: Store, access: Access | OpenAccess | None, former: Keyring | None
) -> bool:
    """Ask the member that invited this node for the swarm's initial weights, until one has
    answered.

    Return True if they differ.
    """
    if not isinstance(access, Access):
        return False
    if former is None or former.swarm_id != access.keyring.swarm_id:
        (store.directory / SWARM_WEIGHTS_FILE).unlink(missing_ok=True)
    if not access.join or access.keyring.created or (store.directory / SWARM_WEIGHTS_FILE).exists():
        return False
    await _loaded("p2pnode.network.libp2p.transport")
    from p2pnode.network.libp2p.diagnostic_dial import DialIdentity
    from p2pnode.network.libp2p.initial_weights import fetch_initial_weights

    # The swarm's keys come with the first link, once the node has started.
    admission = copy.copy(access)
    admission.changed = lambda change: None
    identity = DialIdentity(store.seed, b"", admission=admission, bounds=config.bounds)
    if differ := await fetch_initial_weights(
        identity, access.join[:ADDRESSES_MAX], store.directory
    ):
        log.info(
            "the swarm began with other weights than this node's; it takes them over if they fit "
            "its model"
        )
    return differ


def _follow(access: Access, records: DiskWriter, driver: CoreDriver) -> AccessWriter:
    """Have the core told, from a transport's thread, of each peer that proves an invitation.

    Return the writer of changes.
    """
    tell = asyncio.get_running_loop().call_soon_threadsafe
    access.admitted = lambda peer, invite, ticket: tell(
        driver.on_transport_event, Admit(peer, invite, ticket, time.time())
    )
    return AccessWriter(records, access, driver.spawn)


def _settled(
    config: Config, access: Access | OpenAccess, store: Store, former: Keyring | None
) -> Config:
    """Return the config with the swarm's name and what it exchanges.

    Raises ConfigError for a key without effect there.
    """
    try:
        return replace(config, swarm=access.swarm, **access.swarm_mode._asdict())
    except ConfigError:
        undo_join(store, former, access)
        raise


def _with_mode(config: Config, access: Access | OpenAccess, store: Store, mode: str) -> Config:
    """Return the config of a creator whose task can't do what the swarm was created for.

    Raises ConfigError.
    """
    swarm_mode = SwarmMode(mode, config.byzantine_max)
    if LEARNING_MODES[mode].exchanges_models:
        swarm_mode = MODELS_MODE
        log.info(
            "this swarm exchanges models: for sparse updates the task would have to be without "
            "BatchNorm, in float32, and keep no layer at home"
        )
    settle(store, access, swarm_mode)
    return replace(config, **swarm_mode._asdict())


def _look_for_members(
    access: Access | OpenAccess, addresses: StaticAddresses, identity: Identity
) -> None:
    """Note the addresses to dial; log the command that lets this node in, if it waits for that."""
    for address in access.join:
        addresses.add(address)
    if access.status == WAITING:
        log.warning(
            "waiting for admission: a member must run `p2pnode peers allow %s`",
            peer_text(identity.peer),
        )


def _no_start(error: TrainerError) -> ConfigError:
    log.error("%s", error)
    return ConfigError(
        f"the training process doesn't start ({last_line(error)}); the log has its traceback"
    )


def _check_trainer(config: Config, ready: Ready, *, is_loop: bool) -> None:
    """Raise ConfigError for a model larger than the limits, or a trainer that ignores `private`.

    Warn of few samples.
    """
    if config.private is not None and ready.spent is None:
        raise ConfigError(
            f"trainer '{config.trainer}' keeps no privacy budget; take the trainer torch, or "
            "leave private out"
        )
    # `join` warns a loop, if it knows the number.
    if not is_loop and ready.samples < config.samples_min:
        log.warning("%s", few_samples_warning(ready.samples, is_private=ready.spent is not None))
    if (size := ready.size_max) > config.bounds.model_bytes_max:
        raise ConfigError(
            f"the model has {size:,} bytes, and limits '{config.limits}' allow "
            f"{config.bounds.model_bytes_max:,}; train a smaller one or set limits to laptop"
        )
    if config.mode_spec.exchanges_models:
        _warn_if_slow(config, size)


def _warn_if_slow(config: Config, size: int) -> None:
    """Warn if the rates are too low for a model of `size` bytes: it is old when it arrives, or
    never arrives.
    """
    for name, rate in (
        ("max_upload", config.rates.upload),
        ("max_download", config.rates.download),
    ):
        if rate and size / rate > config.bounds.offer_age_s_max / 2:
            log.warning(
                "a model takes %.0f minutes at %s %s a second: few will arrive, and none that "
                "takes more than %.0f minutes",
                size / rate / 60,
                name,
                format_size(rate),
                config.bounds.fetch_s_max / 60,
            )


async def _recover(store: Store, blobs: Blobs, config: Config) -> SavedState:
    try:
        return await asyncio.to_thread(recover, store, blobs, config.bounds)
    except OSError as error:
        raise ConfigError(
            f"{blobs.directory} can't be used ({error.strerror}); remove it or choose another "
            "--data-dir"
        ) from None


def _empty_quietly(blobs: Blobs) -> None:
    with suppress(OSError):  # the next start tries again
        blobs.clear(keep=blobs.halves)


def init_seed(swarm: str) -> int:
    """Return the seed of the first model, the same for every member of `swarm`."""
    return int.from_bytes(sha256(b"p2pnode init" + swarm.encode()).digest()[:8], "big")


def trainer_settings(
    config: Config, task: str, store: Store, *, may_choose: bool
) -> TrainerSettings:
    """Return the settings for a node's training process.

    `may_choose`: the task decides what is exchanged.
    """
    return TrainerSettings(
        task=task,
        shard_index=config.shard_index,
        shard_count=config.shard_count,
        shard_seed=config.shard_seed,
        alpha=config.alpha or None,
        init_seed=init_seed(config.swarm),
        merge=config.merge,
        encoding=config.encoding,
        device=config.device,
        threads=threads_of(config),
        evaluate_alone=config.evaluate_alone,
        merge_tolerance=config.merge_tolerance,
        merge_momentum=config.merge_momentum
        if may_choose or "merge_momentum" in config.mode_spec.keys
        else 0.0,
        resume=store.checkpoints.newest_path,
        mode=AUTO if may_choose else config.mode_spec.trains,
        swarm=swarm_digest(config.swarm),
        author=Identity(store.seed).peer,
        byzantine_max=config.byzantine_max,
        cycle_s=config.cycle_s,
        is_invited=not config.open,
        private=config.private,
        has_run=store.note(_START) is not None,
    )


def start_number(store: Store) -> int:
    """Return this start's number, above all earlier numbers in `store`: seconds since 1970, then
    random bits.

    Below the number of the next second is room for a million models. If the clock went back and the
    store is an old copy, peers report it (`p2pnode.protocols.gossip.offers`).
    """
    newest = store.checkpoints.newest
    noted = store.note(_START) or ""
    last = max(newest.sequence if newest else 0, int(noted) if noted.isdecimal() else 0)
    seconds = max(min(int(time.time()), CLOCK_S_MAX), (last >> START_BITS) + 1)
    number = seconds << START_BITS | secrets.randbits(START_BITS - 1)
    with suppress(sqlite3.Error):
        store.put_note(_START, str(number))
    return number


# --- the transport --------------------------------------------------------------------------------
# It listens on the config's port, or for "any free one" on the same as last time while that is
# free: a join address that a person has written down holds over restarts. A remembered port that is
# taken never keeps a node from starting.


QUEUE_S = 2.0  # of the upload rate, in one peer's bulk queue: refilled every 50 ms
_NOTE = "listen port"
_ANY_PORT = re.compile(r"/(tcp|udp)/0(?=/|$)")
_PORT = re.compile(r"/(?:tcp|udp)/(\d+)")


async def start_transport(
    config: Config,
    store: Store,
    factory: TransportFactory | None,
    admission: AdmissionCheck,
    on_event: OnEvent,
) -> Transport:
    """Return the transport, started. Raises ConfigError if it can't listen."""
    if factory is not None:
        given = factory(store.seed, admission)
        await given.start(on_event)
        return given
    listen = with_ipv6(config.listen)
    # One port for IPv4 and IPv6.
    port = store.note(_NOTE) or ("0" if listen == config.listen else _free_port())
    usual = tuple(_ANY_PORT.sub(rf"/\1/{port}", address) for address in listen)
    try:
        transport = await _libp2p(config, store, usual, admission, on_event)
    except ConfigError as error:
        if usual == listen:
            raise
        # If this fails too, the port wasn't the reason.
        transport = await _libp2p(config, store, listen, admission, on_event)
        log.info("the port of the last run isn't free (%s); another one is used", error)
    # Not a router's port, nor a relay's.
    found = _PORT.search(next(iter(transport.local_addresses), ""))
    if found is not None and found[1] != store.note(_NOTE) and _ANY_PORT.search(" ".join(listen)):
        with suppress(sqlite3.Error):
            store.put_note(_NOTE, found[1])
    if (
        all(address.startswith("/ip4/0.0.0.0/") for address in listen)
        and network_ips(6)
        and not network_ips(4)
    ):
        log.warning(
            "no other machine can reach this node, since this one has only IPv6; listen on %s",
            EVERY_IPV6,
        )
    return transport


def _free_port() -> str:
    with socket.create_server(("", 0)) as any_port:
        return str(any_port.getsockname()[1])


async def _libp2p(
    config: Config,
    store: Store,
    listen: tuple[str, ...],
    admission: AdmissionCheck,
    on_event: OnEvent,
) -> Transport:
    await _loaded("p2pnode.network.libp2p.transport")
    from p2pnode.network.libp2p.transport import Libp2pTransport, Reachability

    reachability = Reachability(config.announce, config.via, config.relay, config.upnp)
    transport = Libp2pTransport(
        store.seed,
        listen,
        reachability,
        limits=limits_for(config.rates),
        admission=admission,
        rates=config.rates,
        directory=store.directory,
    )
    await transport.start(on_event)
    return transport


async def _loaded(module: str) -> None:
    """Import a heavy module in a thread; meanwhile the loop handles signals and the user's program.

    The import takes seconds and can't be stopped. The thread is a daemon, so a program that ends
    meanwhile doesn't wait for it.
    """
    loading: Future[object] = Future()
    loading.set_running_or_notify_cancel()  # so that a cancelled waiter doesn't cancel it

    def load() -> None:
        try:
            loading.set_result(importlib.import_module(module))
        except BaseException as error:
            loading.set_exception(error)

    Thread(target=load, name=f"import {module}", daemon=True).start()
    await asyncio.wrap_future(loading)


def limits_for(rates: Rates) -> TransportLimits:
    """Return the transport's limits.

    Slow uploads get short queues: queued frames can't be rolled back, and delay other peers.
    """
    limits = TransportLimits()
    if not rates.upload:
        return limits
    queue = max(
        2 * limits.bulk_frame_bytes_max,
        min(limits.bulk_queue_bytes_max, int(rates.upload * QUEUE_S)),
    )
    return replace(limits, bulk_queue_bytes_max=queue)


# --- the core -------------------------------------------------------------------------------------


def _core(
    config: Config,
    info: NodeInfo,
    identity: Identity,
    store: Store,
    roster: Roster,
    ready: Ready,
    transport: Transport,
    rng: random.Random,
    memory: SavedState,
    *,
    trains_continuously: bool,
) -> Core:
    saved = store.checkpoints.newest
    model = ModelState(
        ready.digest, ready.size, saved.age if saved else 0, ready.steps, start_number(store)
    )
    schema = ready.schema_digest
    outline = ready.outline
    # The same models but other messages: the schemas must differ.
    if config.mode != config.mode_spec.trains:
        schema = with_encoding(schema, config.mode)
        outline = (*outline, f"{ENTRIES} {config.mode}")
    keys = {known.name: getattr(config, known.name) for known in fields(config)}
    keys |= {
        "local_steps": config.local_steps or LOCAL_STEPS,
        "code": ready.code,
        "trains_continuously": trains_continuously,
    }
    modes = [make_settings(config.mode, keys), PrivacyBudgetSettings(ready.spent)]
    if config.share_status:
        modes.append(PresenceSettings(info.name, ready.metric, installed_version()))
    settings = CoreSettings(
        config.swarm,
        schema,
        coarse(ready.samples) if ready.spent else ready.samples,
        config.bounds,
        tuple(modes),
        model_bytes_max=ready.size_max,
        outline=outline,
        classes=ready.classes,
    )
    try:
        return Core(
            identity,
            settings,
            model,
            rng,
            time.monotonic(),
            transport.addresses,
            store.peers(),
            memory,
            roster=roster,
        )
    except ValueError as error:
        raise ConfigError(
            f"the ledger in {store.directory / STATE_FILE} contradicts itself ({error}); move "
            "that file away, and peers will tell what was in it"
        ) from None
