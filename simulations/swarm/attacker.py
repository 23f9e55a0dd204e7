"""Attackers of the attack laboratory: real cores that get another model than their node learned,
and whose offers are changed.

Owns the use of an attack's functions (`simulations/attacks`), and the knowledge that attackers
share. An attacker's node trains and merges as any other, so that it knows an honest node's model.
Must never touch an honest node, nor use a model that no attacker has received.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING

import numpy as np
import torch

from p2pnode.protocols.api.effects import Discard, Effect, Merge, Send
from p2pnode.protocols.api.events import Event, Frame, Merged, Trained
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.ledger.equivocation import sign_batch
from p2pnode.protocols.ledger.messages import BatchesKind, SignedBatches
from p2pnode.protocols.modest.mode import ModestMode
from p2pnode.protocols.spsa.codes import UNIT
from p2pnode.protocols.spsa.recipe import Recipe
from p2pnode.protocols.wire.codec import VERSION, decode, encode
from p2pnode.protocols.wire.entries import SignedBatch
from p2pnode.protocols.wire.identity import SIGNATURE_BYTES, Identity, PeerId, author_of, start_of
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import ForwardedOffer, SignedOffer
from p2pnode.protocols.wire.signatures import sign_offer
from p2pnode.simulations.attacks import Attack
from p2pnode.simulations.attacks.claims import SYBIL_IDENTITIES
from p2pnode.simulations.attacks.models import AttackerView

if TYPE_CHECKING:
    from p2pnode.simulations.swarm.swarm import Environment, SimulatedNode


# --- Byzantine nodes: honest cores whose own ledger entries are changed on the way out ---
# Owns the changed frames. A byzantine node follows the protocol otherwise (membership, hellos,
# forwarding), so that others accept it. It signs with its own key, so it can lie about itself only.
# Must never change what an honest node does or receives.


# from a batch of the node's own, for a peer, to the frames sent instead
Tampering = Callable[[PeerId, SignedBatch, BatchesKind], list[bytes]]

GARBAGE_BYTES_MAX = 400
FAR = 1 << 47  # a step that no author has reached


def handle_falsely(
    core: Core, me: PeerId, limits: Limits, tamper: Tampering, event: Event, now: float
) -> list[Effect]:
    """Have a core handle an event, and return its effects with changed ledger entries of its
    own.
    """
    done: list[Effect] = []
    for effect in core.handle(event, now):
        if not (
            isinstance(effect, Send)
            and effect.data[1] == SignedBatches.TYPE
            and bytes(me) in effect.data
        ):
            done.append(effect)
            continue
        message = decode(effect.data, limits)
        assert isinstance(message, SignedBatches), "as its type says"
        if others := tuple(batch for batch in message.batches if author_of(batch.log) != me):
            done.append(Send(effect.peer, encode(SignedBatches(others, message.part))))
        for batch in message.batches:
            if author_of(batch.log) == me:
                done += [
                    Send(effect.peer, data) for data in tamper(effect.peer, batch, message.part)
                ]
    return done


def equivocation(identity: Identity, scope: bytes, recipe: Recipe) -> Tampering:
    """Send every second peer, by its key, the negated entries."""
    rule = recipe.rule

    def tamper(peer: PeerId, batch: SignedBatch, part: BatchesKind) -> list[bytes]:
        if peer[0] % 2:
            worth = rule.integers(rule.unpack(batch.payload, batch.count)).tolist()
            payload = rule.pack(b"".join(rule.encode(-float(one), float(UNIT)) for one in worth))
            batch = sign_batch(
                identity, scope, batch.first, batch.count, payload, start_of(batch.log)
            )
        return [encode(SignedBatches((batch,), part))]

    return tamper


def garbage(identity: Identity, scope: bytes, recipe: Recipe, randomness: Random) -> Tampering:
    """Replace each batch by an invalid one: meaningless entries, too many, an impossible step, a
    forged signature, or noise.
    """
    rule = recipe.rule
    nonsense = {
        "float32": b"\x7f\xc0\x00\x00",
        "linear": b"\x80",
        "log": b"\x80",
        "sign": b"\xff\xff",
    }[rule.name.partition("-")[0]]

    def tamper(peer: PeerId, batch: SignedBatch, part: BatchesKind) -> list[bytes]:
        first = batch.first
        count = batch.count
        payload = batch.payload
        start = start_of(batch.log)
        meaningless = (nonsense * count)[: len(payload)]
        wild = (np.full(count, 1e30, ">f4").tobytes() * 4)[: len(payload)]
        noise = randomness.randbytes(randomness.randrange(GARBAGE_BYTES_MAX))
        wrong = ((first, meaningless), (first, wild), (first, payload * 2), (FAR, payload))
        lies = [sign_batch(identity, scope, step, count, codes, start) for step, codes in wrong]
        lies.append(replace(batch, signature=bytes(SIGNATURE_BYTES)))
        frames = [
            *(encode(SignedBatches((lie,), part)) for lie in lies),
            bytes((VERSION, SignedBatches.TYPE)) + noise,
            noise,
        ]
        return [randomness.choice(frames)]

    return tamper


def under_other_names(identities: Sequence[Identity], scope: bytes) -> Tampering:
    """Publish everything again under each of these identities (Douceur 2002, *The Sybil
    Attack*).
    """

    def tamper(peer: PeerId, batch: SignedBatch, part: BatchesKind) -> list[bytes]:
        others = (
            sign_batch(one, scope, batch.first, batch.count, batch.payload, start_of(batch.log))
            for one in identities
        )
        return [encode(SignedBatches((one,), part)) for one in (batch, *others)]

    return tamper


EARLIER_ROUNDS = 2  # rounds for which an attacker remembers its learned models
# The newest of honest nodes, which count as the present ones: as many as one merge takes.
MODELS_PER_ATTACKER = 4
OFFERS_KEPT = 256  # authors of offered models that each attacker remembers


class Collusion:
    """Knowledge that the attackers of a run share. `nodes`: their numbers."""

    def __init__(self, attack: Attack, environment: Environment, nodes: range) -> None:
        self.attack = attack
        self.nodes = nodes
        self._environment = environment
        self.members: set[PeerId] = set()  # with the made-up names
        self.generator = torch.Generator().manual_seed(environment.world.seed("liars"))
        self._copied: PeerId | None = None
        # The newest model of each honest node, the latest last.
        self._honest: dict[PeerId, State] = {}
        self._agreed: State | None = None  # the model that all attackers send, once each
        self._used_by: set[int] = set()

    def learn(self, author: PeerId, model: State) -> None:
        """Keep a model of an honest node that has reached an attacker."""
        self._copied = self._copied or author
        self._honest.pop(author, None)
        self._honest[author] = model

    def lie(self, index: int, learned: Sequence[State]) -> State:
        """Return the model that attacker `index` sends.

        `learned`: its own models of the last rounds.
        """
        honest = list(self._honest.values())[-MODELS_PER_ATTACKER * len(self.nodes) :]
        copied = learned[-1] if self._copied is None else self._honest[self._copied]
        model = learned[-1]
        scenario = self._environment.scenario

        def damage(sent: State) -> float:
            *others, victim = honest or [sent]
            return self._environment.learners.rehearse(
                index, victim, [sent, *others[1 - scenario.merge_inputs_max :]], self.nodes
            )

        for change in self.attack.models:
            model = change(
                AttackerView(
                    learned=model,
                    earlier=learned[0],
                    honest=honest,
                    copied=copied,
                    generator=self.generator,
                    damage=damage,
                    agreed=partial(self._agree, index),
                )
            )
        return model

    def _agree(self, index: int, make: Callable[[], State]) -> State:
        """Return the model that the first attacker made.

        An attacker that has sent it already makes the next one.
        """
        if self._agreed is None or index in self._used_by:
            self._agreed = make()
            self._used_by.clear()
        self._used_by.add(index)
        return self._agreed


class Attacker:
    """Wraps the core of a node that lies."""

    def __init__(
        self,
        core: Core,
        node: SimulatedNode,
        identity: Identity,
        environment: Environment,
        collusion: Collusion,
    ) -> None:
        self._core = core
        self._node = node
        self._environment = environment
        self._collusion = collusion
        made_up = [
            Identity(environment.world.secret("made up", node.index, number))
            for number in range(SYBIL_IDENTITIES)
        ]
        self._names = [one.peer for one in made_up]
        self._keys = {one.peer: one for one in (identity, *made_up)}
        collusion.members |= self._keys.keys()
        self._learned = deque([self._model(node.blob.digest)], maxlen=EARLIER_ROUNDS + 1)
        self._authors: dict[Digest, PeerId] = {}  # of offered models
        self._merging: list[Digest] = []  # models of a merge that the attacker hasn't read yet
        # Then other nodes get its merged models, too.
        self._aggregates = core.mode(ModestMode) is not None

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handle an event with a false learned model, and return the core's effects with changed
        offers.
        """
        done: list[Effect] = []
        self._learn()
        if self._collusion.attack.models and (
            isinstance(event, Trained)
            or (isinstance(event, Merged) and event.kept and self._aggregates)
        ):
            learned = event.digest
            self._learned.append(self._model(learned))
            data = self._environment.learners.encode(
                self._collusion.lie(self._node.index, self._learned)
            )
            event = replace(event, digest=self._node.keep(data), size=len(data))
            done += [Discard(learned)] if learned != event.digest else []
        elif isinstance(event, Frame) and event.data[1] in (SignedOffer.TYPE, ForwardedOffer.TYPE):
            self._hear(event.data)
        for effect in self._core.handle(event, now):
            if isinstance(effect, Send) and effect.data[1] == SignedOffer.TYPE:
                done += self._offers(effect)
            else:
                done.append(effect)
            if isinstance(effect, Merge):
                self._merging += [one.digest for one in effect.inputs]
        self._learn()
        return done

    def _offers(self, effect: Send) -> list[Effect]:
        """Return the offers made in place of an honest offer."""
        said = decode(effect.data, self._environment.limits)
        assert isinstance(said, SignedOffer), "as its type says"
        offers = [said.offer]
        for claim in self._collusion.attack.claims:
            offers = [another for offer in offers for another in claim(offer, self._names)]
        scope = self._environment.checks.scope
        signed = [sign_offer(self._keys[offer.author], scope, offer, said.pull) for offer in offers]
        told = [
            ForwardedOffer(one, 0) if one.offer.author in self._names else one for one in signed
        ]
        return [Send(effect.peer, encode(one)) for one in told]

    # --- models of others -------------------------------------------------------------------------

    def _hear(self, data: bytes) -> None:
        message = decode(data, self._environment.limits)
        offer = message.signed.offer if isinstance(message, ForwardedOffer) else message.offer  # type: ignore[attr-defined]
        self._authors[offer.digest] = offer.author
        if len(self._authors) > OFFERS_KEPT:
            del self._authors[next(iter(self._authors))]

    def _learn(self) -> None:
        """Learn the honest models of the present merge, once their bytes are here."""
        for digest in list(filter(self._node.held, self._merging)):
            self._merging.remove(digest)
            author = self._authors.get(digest)
            if author is not None and author not in self._collusion.members:
                self._collusion.learn(author, self._model(digest))

    def _model(self, digest: Digest) -> State:
        data = self._node.held(digest)
        assert data is not None, "what a core merges or trained is here"
        return self._environment.learners.decode(data)
