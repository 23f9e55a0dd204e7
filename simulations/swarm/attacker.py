"""Attackers on model gossip: real cores whose models and offers are replaced.

An attacker's node trains and merges like any other, so it knows what an honest model looks like.
The functions in `simulations.attacks` craft what it sends instead. Attackers use only models that
one of them has received.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch

from p2pnode.protocols.api.effects import Discard, Effect, Merge, Send
from p2pnode.protocols.api.events import Event, Frame, Merged, ModelTrained
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.modest.mode import ModestMode
from p2pnode.protocols.wire.codec import decode, encode
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import ForwardedOffer, SignedOffer
from p2pnode.protocols.wire.signatures import sign_offer
from p2pnode.simulations.attacks import Attack
from p2pnode.simulations.attacks.claims import SYBIL_IDENTITIES
from p2pnode.simulations.attacks.models import AttackerView
from p2pnode.simulations.swarm.node import Environment, SimulatedNode

EARLIER_ROUNDS = 2  # How many past rounds of its own models an attacker remembers.
# Attacks use only the latest honest models: this many per attacker, as many as one merge takes.
MODELS_PER_ATTACKER = 4
OFFERS_KEPT = 256  # Offers whose authors an attacker remembers.


class Collusion:
    """The knowledge that all attackers share. `nodes` are their numbers."""

    def __init__(self, attack: Attack, environment: Environment, nodes: range) -> None:
        self.attack = attack
        self.nodes = nodes
        self._environment = environment
        self.members: set[PeerId] = set()  # Including fake identities.
        # The seed is derived from the name "liars", so renaming it would change the results.
        self.generator = torch.Generator().manual_seed(environment.world.seed("liars"))
        self._copied: PeerId | None = None  # The honest node that all attackers copy.
        # The latest model of each honest node, oldest first.
        self._honest: dict[PeerId, State] = {}
        self._agreed: State | None = None  # Each attacker sends this model once.
        self._used_by: set[int] = set()

    def learn(self, author: PeerId, model: State) -> None:
        """Record an honest node's model that has reached an attacker."""
        self._copied = self._copied or author
        self._honest.pop(author, None)
        self._honest[author] = model

    def craft_model(self, index: int, learned: Sequence[State]) -> State:
        """Return the model that attacker `index` sends, given its recent honest models."""
        honest = list(self._honest.values())[-MODELS_PER_ATTACKER * len(self.nodes) :]
        copied = learned[-1] if self._copied is None else self._honest[self._copied]
        model = learned[-1]
        scenario = self._environment.scenario

        def damage(sent: State) -> float:
            *others, victim = honest or [sent]
            return self._environment.trainers.rehearse(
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
        """Return the model that all attackers send, or a new model if `index` has sent it."""
        if self._agreed is None or index in self._used_by:
            self._agreed = make()
            self._used_by.clear()
        self._used_by.add(index)
        return self._agreed


class Attacker:
    """Wraps an attacker's core, and replaces its models and offers."""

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
        fake_identities = [
            Identity(environment.world.secret("made up", node.index, number))
            for number in range(SYBIL_IDENTITIES)
        ]
        self._fake_peers = [key.peer for key in fake_identities]
        self._keys = {key.peer: key for key in (identity, *fake_identities)}
        collusion.members |= self._keys.keys()
        self._learned = deque([self._model(node.blob.digest)], maxlen=EARLIER_ROUNDS + 1)
        self._authors: dict[Digest, PeerId] = {}  # Of offered models.
        self._merging: list[Digest] = []  # Merge inputs that have not been read yet.
        # In MoDeST, peers also receive the attacker's merged models.
        self._aggregates = core.mode(ModestMode) is not None

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Pass an event to the core with a crafted model, and forge the resulting offers."""
        effects: list[Effect] = []
        self._share_received_models()
        if self._collusion.attack.models and (
            isinstance(event, ModelTrained)
            or (isinstance(event, Merged) and event.kept and self._aggregates)
        ):
            learned = event.digest
            self._learned.append(self._model(learned))
            data = self._environment.learners.encode(
                self._collusion.craft_model(self._node.index, self._learned)
            )
            event = replace(event, digest=self._node.keep(data), size=len(data))
            if learned != event.digest:
                effects.append(Discard(learned))
        elif isinstance(event, Frame) and event.data[1] in (SignedOffer.TYPE, ForwardedOffer.TYPE):
            self._record_offer(event.data)
        for effect in self._core.handle(event, now):
            if isinstance(effect, Send) and effect.data[1] == SignedOffer.TYPE:
                effects += self._forge_offers(effect)
            else:
                effects.append(effect)
            if isinstance(effect, Merge):
                self._merging += [merge_input.digest for merge_input in effect.inputs]
        self._share_received_models()
        return effects

    def _forge_offers(self, effect: Send) -> list[Effect]:
        """Return the offers made in place of an honest offer."""
        honest = decode(effect.data, self._environment.limits)
        assert isinstance(honest, SignedOffer)
        offers = [honest.offer]
        for claim in self._collusion.attack.claims:
            offers = [claimed for offer in offers for claimed in claim(offer, self._fake_peers)]
        scope = self._environment.scope
        signed = [
            sign_offer(self._keys[offer.author], scope, offer, honest.pull) for offer in offers
        ]
        messages = [
            ForwardedOffer(message, 0) if message.offer.author in self._fake_peers else message
            for message in signed
        ]
        return [Send(effect.peer, encode(message)) for message in messages]

    # --- models of others -------------------------------------------------------------------------

    def _record_offer(self, data: bytes) -> None:
        message = decode(data, self._environment.limits)
        offer = message.signed.offer if isinstance(message, ForwardedOffer) else message.offer  # type: ignore[attr-defined]
        self._authors[offer.digest] = offer.author
        if len(self._authors) > OFFERS_KEPT:
            del self._authors[next(iter(self._authors))]

    def _share_received_models(self) -> None:
        """Share the honest inputs of the current merge with the other attackers, once stored."""
        for digest in list(filter(self._node.held, self._merging)):
            self._merging.remove(digest)
            author = self._authors.get(digest)
            if author is not None and author not in self._collusion.members:
                self._collusion.learn(author, self._model(digest))

    def _model(self, digest: Digest) -> State:
        data = self._node.held(digest)
        assert data is not None, "the node holds every model that its core merges or trained"
        return self._environment.learners.decode(data)
