"""All nodes of a run: starts, restarts and stops them.

Owns the nodes with their keys, neighbors, disks and earlier incarnations. Must never decide when a
node starts or stops (`nemesis` does), nor control a node that is up (its core does).
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from random import Random

from p2pnode.protocols.api.effects import (
    Adopt,
    AppendLedger,
    Apply,
    Compact,
    Dial,
    Discard,
    Effect,
    Fingerprint,
    Hangup,
    Merge,
    MergeInput,
    Report,
    Send,
    SendBlob,
    StoreRecord,
    Train,
    TrainLocally,
    TrimLedger,
    WriteChunk,
)
from p2pnode.protocols.api.events import BanPeers, Event, Join, Leave, Merged, Pause, Tick, Trained
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.saved_state import encode_saved_state
from p2pnode.protocols.api.settings import CoreSettings
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.ledger.mode import LedgerMode
from p2pnode.protocols.presence.mode import PresenceSettings
from p2pnode.protocols.transfer.blob_server import blob_frames
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.protocols.wire.messages import Contact, Gone
from p2pnode.simulations.attacks import Attack
from p2pnode.simulations.environment.disk import (
    BlobCache,
    PartialBlob,
    SimulatedBlob,
    SimulatedCheckpoint,
    SimulatedDisk,
)
from p2pnode.simulations.environment.invitations import InvitedMembers
from p2pnode.simulations.environment.network import SimulatedNetwork, address_of
from p2pnode.simulations.environment.signatures import SimulatedIdentity
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.attacker import (
    Attacker,
    Collusion,
    equivocation,
    garbage,
    handle_falsely,
    under_other_names,
)
from p2pnode.simulations.swarm.checks import Checks, LedgerChecks
from p2pnode.simulations.training.distributed import Trainers
from p2pnode.simulations.training.learners import SWARM, Learners
from p2pnode.simulations.training.ledger_jobs import SimulatedLedgerJobs
from p2pnode.simulations.training.zeroth_order import HASTE

# --- node -----------------------------------------------------------------------------------------
# One simulated node: the driver of one real core.
#
# Owns the same as the daemon's driver: blobs, the one training or merge in progress, checkpoints,
# the timer. It carries out every effect in virtual time, and gives other nodes nothing but bytes.
# Must never read or change the core except through `handle`, `deadline` and `snapshot`.


GOODBYE_S = 1.0  # from a node's goodbyes until it stops
TICKS_AT_ONCE_MAX = 1000  # ticks at one instant; above it the core's deadline doesn't move on


@dataclass(frozen=True, slots=True)
class Environment:
    """Objects that all nodes share.

    `learners`: trains the nodes without a trainer of their own, as in ledger mode.
    """

    scenario: Scenario
    world: World
    network: SimulatedNetwork
    learners: Learners
    trainers: Trainers
    checks: Checks
    library: BlobCache
    limits: Limits


# A core's `handle`, or a byzantine node's in its place.
Handler = Callable[[Event, float], list[Effect]]


class SimulatedNode:
    """One participant.

    `index`: its number, and that of its row in the fleet. `pace`: gives the seconds for some local
    steps.

    The row holds its first model, and `disk` the writes of earlier incarnations.
    """

    def __init__(
        self,
        index: int,
        peer: PeerId,
        environment: Environment,
        pace: Callable[[int], float],
        disk: SimulatedDisk,
    ) -> None:
        self.index = index
        self.peer = peer
        self.alive = True
        self.disk = disk
        self.born = environment.world.now
        self._environment = environment
        self._world = environment.world
        self._pace = pace
        self._blobs: dict[Digest, SimulatedBlob] = {}
        self._partials = disk.partials = dict(disk.partials)
        self._busy = False
        self._frozen: list[Event] | None = None  # while paused: events to handle afterwards
        self.steps_done = 0  # local steps or probes of this incarnation
        self._wakes_at = math.inf
        self._ticked_at = -1.0
        self._ticks = 0
        self._shown = self._keep_model(environment.trainers.model(index))
        self._is_merged = False
        self.ledger_jobs: SimulatedLedgerJobs | None = None  # in ledger mode
        self.core: Core
        self._handle: Handler
        self.honest = True

    def start(self, core: Core, lies: Handler | None = None) -> None:
        """Start with this core, and tick it at once."""
        self.core = core
        self._handle = lies or core.handle
        self.honest = lies is None
        self._wake()

    # --- events -----------------------------------------------------------------------------------

    def handle(self, event: Event) -> None:
        """Have the core handle an event, and carry out its effects."""
        if not self.alive:
            return
        if self._frozen is not None:
            self._frozen.append(event)
            return
        world = self._world
        checks = self._environment.checks
        world.record(self.index, event)
        if self.honest:
            checks.before(self.index, event)
        try:
            effects = self._handle(event, world.now)
        except Exception as error:
            checks.raised(self.index, event, error)
            self.stop(silent=True)
            return
        if self.honest:
            checks.after(self.index, self.peer, effects)
        for effect in effects:
            self._carry_out(effect)
        self._wake()

    def freeze(self) -> None:
        """Pause the process: events wait."""
        if self._frozen is None:
            self._frozen = []

    def thaw(self) -> None:
        """Resume, and handle the events that have come in the meantime."""
        events = self._frozen or []
        self._frozen = None
        for event in events:
            self.handle(event)
        self._wake()

    def _wake(self) -> None:
        """Schedule the core's next tick."""
        due = max(self.core.deadline, self._world.now)
        if self.alive and due < self._wakes_at:
            self._wakes_at = due
            self._world.at(due, self._tick)

    def _tick(self) -> None:
        now = self._world.now
        if now != self._wakes_at or not self.alive:
            return  # replaced by an earlier timer
        self._wakes_at = math.inf
        if self._frozen is not None:
            return  # `thaw` schedules the next tick
        if self.core.deadline > now:
            self._wake()
            return
        self._ticks = self._ticks + 1 if now == self._ticked_at else 0
        self._ticked_at = now
        if self._ticks > TICKS_AT_ONCE_MAX:
            self.violated("S5", "the deadline never moves on")
            self.stop(silent=True)
            return
        self.handle(Tick())

    def _carry_out(self, effect: Effect) -> None:
        environment = self._environment
        match effect:
            case Send(peer, data):
                environment.network.send(self, peer, data)
            case Discard(digest):
                self._blobs.pop(digest, None)
                self._partials.pop(digest, None)
            case Report():
                pass  # for people, and there are none here
            case SendBlob(peer, digest, first, count):
                self._send_blob(peer, digest, first, count)
            case WriteChunk():
                self._write(effect)
            case Dial(peer, addresses):
                environment.network.dial(self, peer, addresses)
            case Hangup(peer, reason):
                environment.network.hang_up(self, peer, reason)
            case Train(steps, age):
                environment.trainers.train(self.index, steps, age)
                self._later(self._pace(steps), partial(self._trained, steps))
            case Merge(own_weight, inputs, judged):
                environment.trainers.merge(
                    self.index, own_weight, partial(self._received, inputs), judged=judged
                )
                self._later(environment.scenario.merge_s, self._merged)
            case TrainLocally() | Apply() | Fingerprint() | Compact() | Adopt() if (
                self.ledger_jobs is not None
            ):
                self.steps_done += effect.count if isinstance(effect, TrainLocally) else 0
                self._later(
                    self.ledger_jobs.seconds(effect), partial(self.ledger_jobs.done, effect)
                )
            case AppendLedger() | TrimLedger() if self.ledger_jobs is not None:
                self._write_to_disk(partial(self.ledger_jobs.written, effect))
            case StoreRecord(kind, record):
                self.disk.records.append((kind, record))

    # --- blobs ------------------------------------------------------------------------------------

    def _keep_model(self, data: bytes) -> SimulatedBlob:
        """Store the present model as a blob."""
        self.blob: SimulatedBlob = self._blobs[self.keep(data)]
        return self.blob

    def keep(self, data: bytes) -> Digest:
        """Store `data` as a blob that others can fetch."""
        tree = Tree.of(data)
        self._blobs[tree.digest] = self._environment.library.add(data, tree)
        return tree.digest

    def held(self, digest: Digest) -> bytes | None:
        """Return the bytes of a complete blob; None if it isn't here."""
        blob = self._blobs.get(digest)
        return None if blob is None else blob.data

    def _send_blob(self, peer: PeerId, digest: Digest, first: int, count: int) -> None:
        blob = self._blobs.get(digest)
        network = self._environment.network
        if blob is None:
            network.send(self, peer, encode(Gone(digest)))
            return
        for frame in blob_frames(digest, blob.data, blob.tree, first, count):
            network.send(self, peer, frame, bulk=True)

    def _write(self, chunk: WriteChunk) -> None:
        pieces = self._partials.setdefault(chunk.digest, PartialBlob(chunk.size))
        pieces.at[chunk.offset] = chunk.data
        if pieces.whole:
            del self._partials[chunk.digest]
            try:
                self._blobs[chunk.digest] = pieces.blob(chunk.digest, self._environment.library)
            except ValueError as error:
                self.violated("S1", str(error))
        limits = self._environment.limits
        check = self._environment.checks.table
        check(
            self.index,
            "partial blobs",
            len(self._partials),
            limits.fetches_max + limits.parked_fetches_max,
        )
        held = (
            limits.serve_models_max
            + limits.models_ready_max
            + self._environment.scenario.merge_inputs_max
        )
        # The present model, and the next one.
        check(self.index, "blobs", len(self._blobs), held + 2)

    def check_leftovers(self, seen: CoreStatus) -> None:
        """Check that after healing the node holds no blobs but those that its core knows."""
        check = self._environment.checks.table
        check(self.index, "blobs at the end", len(self._blobs), seen.blobs_held + 1)
        check(self.index, "half blobs at the end", len(self._partials), seen.fetches + seen.parked)

    def violated(self, rule: str, text: str) -> None:
        """Report that this node violates a rule."""
        self._environment.checks.violated(self.index, rule, text)

    def model(self) -> State:
        """Return the tensors of the model that people get: in gossip mode as last merged, without
        the local steps since.
        """
        if self.ledger_jobs is not None:
            return self.ledger_jobs.model.state()
        return self._environment.trainers.whole(self.index, self.shown())

    def shown(self) -> bytes:
        """Return the same model as the bytes that travel, in gossip mode."""
        return self._shown.data

    # --- training and merging ---------------------------------------------------------------------

    def _later(self, seconds: float, job: Callable[[], Event]) -> None:
        """Run `job` after `seconds` and give its event to the core; one job at a time, as in a
        training process.
        """
        assert not self._busy, "one training or merge at a time"
        self._busy = True

        def finish() -> None:
            self._busy = False
            if self.alive:
                self.handle(job())

        self._world.after(seconds, finish)

    def _trained(self, steps: int) -> Trained:
        self.steps_done += steps
        before = self.blob
        loss, data = self._environment.trainers.trained(self.index, lambda: before.data)
        blob = self._keep_model(data)
        self._shown = before if self._is_merged else blob
        self._is_merged = False
        return Trained(blob.digest, blob.size, steps, loss)

    def _received(self, inputs: Sequence[MergeInput]) -> list[tuple[Digest, float, bytes]]:
        """Return the models that go into a merge, with their digests and weights."""
        found = []
        for one in inputs:
            blob = self._blobs.get(one.digest)
            if blob is None:
                self.violated(
                    "S1", f"merges {one.digest.hex()[:8]}, which was never written in full"
                )
            else:
                found.append((one.digest, one.weight, blob.data))
        return found

    def _merged(self) -> Merged:
        outcome = self._environment.trainers.merged(self.index)
        if not outcome.is_finite:
            self.violated("S1", "keeps a merged model that is not finite")
        if outcome.model is not None:
            self._shown = self._keep_model(outcome.model)
            self._is_merged = True
        blob = self.blob
        return Merged(
            blob.digest,
            blob.size,
            outcome.kept,
            outcome.used,
            outcome.faults,
            outcome.loss,
            outcome.harmful,
        )

    # --- disk -------------------------------------------------------------------------------------

    def checkpoint(self) -> None:
        """Write a checkpoint of the whole node: its last published model, and the state of its
        core.

        Schedule the next.
        """
        if not (self.alive and self.honest):
            return
        environment = self._environment
        now = self._world.now
        seen = self.core.status(now)
        memory = self.core.saved_state(now)
        merged = environment.checks.merged(self.index)
        saved = SimulatedCheckpoint(
            now,
            self.blob,
            seen.age,
            seen.steps,
            encode_saved_state(memory),
            seen.known,
            merged,
        )
        self._write_to_disk(partial(self.disk.add_checkpoint, saved))
        self._world.after(environment.scenario.checkpoint_every_s, self.checkpoint)

    def _write_to_disk(self, change: Callable[[], None]) -> None:
        self.disk.write(self._world, self._environment.scenario.fsync_s, change)

    # --- the end ----------------------------------------------------------------------------------

    def stop(self, *, silent: bool) -> None:
        """End the process. `silent`: the power fails, so that no peer is told."""
        if self.alive:
            self.alive = False
            self._environment.trainers.cancel(self.index)
            self._environment.network.stop(self, silent=silent)
            self._blobs.clear()
            self.disk.forget_pending()


class SimulatedSwarm:
    """Nodes of a run, by number. `identities`: their number at the end of the run.

    `graph`: the neighbors of each node in a fixed topology; with `repair` only its first ones.
    """

    def __init__(
        self, environment: Environment, graph: list[list[int]] | None, identities: int
    ) -> None:
        scenario = self._scenario = environment.scenario
        self._environment = environment
        self._world = environment.world
        self.graph = graph or []
        self.nodes: dict[int, SimulatedNode] = {}
        self.identities = identities
        slow = round(scenario.slow_share * identities)
        # Up, but slow at everything.
        self.gray = frozenset(self._world.randomness("gray").sample(range(identities), slow))
        self._schema = environment.learners.digest
        code = environment.learners.code
        self._mode = scenario.mode_settings("" if code is None else code.name)
        self.leaving: set[int] = set()  # stopped, or about to stop
        self._lives = Counter[int]()  # number of incarnations so far
        self._disks = defaultdict[int, SimulatedDisk](SimulatedDisk)
        made = environment.checks.signatures
        self._keys = [
            SimulatedIdentity(environment.world.secret("identity", index), made)
            for index in range(identities)
        ]
        self._contacts = [
            Contact(key.peer, (address_of(i, key.peer),)) for i, key in enumerate(self._keys)
        ]
        self._members = InvitedMembers(self._keys, environment.limits) if scenario.invited else None
        attackers = range(scenario.honest_nodes, scenario.nodes)
        self.byzantine = frozenset(attackers)
        self.outcasts = self.byzantine.union(
            scenario.poisoning if scenario.names or scenario.ban_entries else ()
        )
        self._collusion = (
            Collusion(Attack(scenario.attack), environment, attackers) if scenario.attack else None
        )
        # when nodes pause measuring, before the end of the run
        self.quiet_at = (
            scenario.seconds - scenario.quiet_s
            if scenario.quiet_s and code is not None
            else math.inf
        )
        self.ledgers: LedgerChecks | None = None
        if code is not None:
            byzantine = frozenset(self._keys[index].peer for index in self.outcasts)
            self.ledgers = environment.checks.ledgers = LedgerChecks(
                environment.checks, environment.limits, code, byzantine
            )

    # --- start ------------------------------------------------------------------------------------

    def start(self, index: int) -> None:
        """Start a node, or restart it from its disk."""
        scenario = self._scenario
        environment = self._environment
        disk = self._disks[index]
        self.leaving.discard(index)
        life = self._lives[index] = self._lives[index] + 1
        if life > 1:
            environment.trainers.restore(index, disk.checkpoints[-1].model.data)
            environment.checks.returned(index, disk.checkpoints[-1].merged)
            if self.ledgers is not None and index not in self.byzantine:
                self.ledgers.returned(index, disk.saved_ledger())
        drawn = environment.world.randomness("pace", index)
        factor = (1 + scenario.speed_spread * drawn.uniform(-1, 1)) * (
            scenario.slow_factor if index in self.gray else 1
        )
        steps = pace(scenario, scenario.step_s * factor, drawn)
        node = self.nodes[index] = SimulatedNode(
            index, self._keys[index].peer, environment, steps, disk
        )
        if life == 1:
            # the first parameters are drawn from the swarm's name
            disk.add_checkpoint(SimulatedCheckpoint(environment.world.now, node.blob))
        environment.network.attach(node)
        if self.ledgers is not None:
            spsa_step_s = scenario.spsa_step_s / (HASTE if index in scenario.poisoning else 1)
            probes = (
                steps
                if environment.learners.recipe is None
                else pace(scenario, spsa_step_s * factor, drawn)
            )
            node.ledger_jobs = SimulatedLedgerJobs(
                node, environment.learners.ledger_model(index, node.peer, life), disk, probes
            )
        core = self._core(node, life)
        node.start(core, self._lies(node, core))
        if self._world.now >= self.quiet_at:
            node.handle(Pause(True))
        if index >= len(self.graph):
            node.handle(
                Join(
                    tuple(
                        self._contacts[one].addresses[0]
                        for one in scenario.bootstrap_nodes
                        if one != index
                    )
                )
            )
        if scenario.checkpoint_every_s:
            self._world.after(scenario.checkpoint_every_s, node.checkpoint)

    def _core(self, node: SimulatedNode, life: int) -> Core:
        """Make the core of a node, with the state of its newest checkpoint."""
        index = node.index
        environment = self._environment
        world = self._world
        saved = node.disk.checkpoints[-1]
        # nodes that join later have no neighbors in a fixed topology
        known = saved.known
        neighbors = None
        if index < len(self.graph):
            neighbors = tuple(self._contacts[other] for other in self.graph[index])
            if self._scenario.repair:
                known = known or neighbors
                neighbors = None
        modes = (
            (self._mode, PresenceSettings(f"node {index}"))
            if self._scenario.share_status
            else (self._mode,)
        )
        settings = CoreSettings(
            swarm=SWARM,
            schema=self._schema,
            samples=environment.trainers.samples(index),
            limits=environment.limits,
            modes=modes,
            neighbors=neighbors,
            model_bytes_max=environment.learners.model_bytes_max,
        )
        model = ModelState(
            node.blob.digest, node.blob.size, age=saved.age, steps=saved.steps, sequence=life << 32
        )
        memory = node.disk.saved_state(world.now, environment.limits)
        if self.ledgers is not None:
            memory = replace(memory, ledger=node.disk.saved_ledger())
        name = ("core", index) if life == 1 else ("core", index, life)
        return Core(
            identity=self._keys[index],
            settings=settings,
            model=model,
            randomness=world.randomness(*name),
            now=world.now,
            addresses=self._contacts[index].addresses,
            contacts=known,
            saved=memory,
            leaf_of=environment.library.leaf_of,
            roster=None if self._members is None else self._members.roster(node.disk.records),
        )

    def _lies(self, node: SimulatedNode, core: Core) -> Handler | None:
        """Wrap the core if the node is byzantine.

        With a ledger the last ones equivocate, and those before them send garbage.
        """
        index = node.index
        environment = self._environment
        key = self._keys[node.index]
        scenario = self._scenario
        if index not in self.byzantine and not (index in scenario.poisoning and scenario.names):
            return None
        if self._collusion is not None:
            return Attacker(core, node, key, environment, self._collusion).handle
        scope = environment.checks.scope
        recipe = environment.learners.recipe
        if index in scenario.poisoning:
            made_up = [
                Identity(environment.world.secret("made up", index, number))
                for number in range(scenario.names)
            ]
            tamper = under_other_names(made_up, scope)
        else:
            assert recipe is not None, "there is nothing to lie about but gradients"
            equivocates = index >= scenario.nodes - scenario.equivocators
            rubbish = environment.world.randomness("rubbish", index)
            tamper = (
                equivocation(key, scope, recipe)
                if equivocates
                else garbage(key, scope, recipe, rubbish)
            )
        return partial(handle_falsely, core, key.peer, environment.limits, tamper)

    def ban_poisoners(self) -> None:
        """Have the first node ban the poisoners that have published enough entries."""
        core = self.nodes[0].core
        mode = core.mode(LedgerMode)
        assert mode is not None, "poisoners write into a ledger"
        for peer in [self._keys[index].peer for index in self._scenario.poisoning]:
            published = sum(mode.ledger.ends_of(peer).values())
            if (
                peer not in core.status(self._world.now).banned
                and published >= self._scenario.ban_entries
            ):
                self.nodes[0].handle(BanPeers((peer,), b"the next key"))

    # --- stop -------------------------------------------------------------------------------------

    def is_up(self, index: int) -> bool:
        """Return True if node `index` is up and isn't about to leave."""
        return index in self.nodes and self.nodes[index].alive and index not in self.leaving

    def introduce(self, one: int, other: int) -> None:
        """Give two nodes that have come within reach each other's address."""
        for index, found in ((one, other), (other, one)):
            if self.is_up(index):
                self.nodes[index].handle(Join(self._contacts[found].addresses))

    def links(self, index: int) -> int:
        """Return the number of links of a node, in the fixed topology if there is one."""
        if index < len(self.graph):
            return len(self.graph[index])
        return self._environment.network.links_of(self.nodes[index])

    def stop_node(self, index: int, back: float, *, silent: bool) -> None:
        """Stop a node, with or without (`silent`) a goodbye, and restart it at `back`, which may be
        infinite.
        """
        self.leaving.add(index)
        node = self.nodes[index]
        if silent:
            node.stop(silent=True)
        else:
            node.handle(Leave())
            self._world.after(GOODBYE_S, partial(node.stop, silent=False))
        self._world.at(back, partial(self.start, index))

    def pause(self) -> None:
        """Have all nodes pause measuring."""
        for _, node in sorted(self.nodes.items()):
            node.handle(Pause(True))

    # --- inspection -------------------------------------------------------------------------------

    @property
    def alive(self) -> list[SimulatedNode]:
        """Honest nodes that are up and aren't about to leave."""
        others = self.leaving | self.outcasts
        return [
            node for index, node in sorted(self.nodes.items()) if node.alive and index not in others
        ]

    def living(self) -> Iterator[tuple[SimulatedNode, CoreStatus]]:
        """Yield the nodes of `alive` with their snapshots, each made when it is asked for: all at
        once take 2 KB a node.
        """
        return ((node, node.core.status(self._world.now)) for node in self.alive)


def pace(scenario: Scenario, step_s: float, randomness: Random) -> Callable[[int], float]:
    """Return a function that gives the seconds for a number of steps on one machine."""
    if not scenario.step_jitter:
        return lambda steps: steps * step_s  # a generator takes 2.5 KB
    return lambda steps: steps * step_s * (1 + scenario.step_jitter * randomness.uniform(-1, 1))
