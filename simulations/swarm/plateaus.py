"""Let simulated daemons rest by the rule of real ones; see `protocols.resting`."""

from p2pnode.protocols.api.events import Activity, ActivityChanged, Pause, PauseReason
from p2pnode.protocols.modes import LEARNING_MODES
from p2pnode.protocols.resting.bursts import Reading
from p2pnode.protocols.resting.daemon import DaemonBursts
from p2pnode.simulations.swarm.node import Environment, SimulatedNode
from p2pnode.simulations.swarm.swarm import SimulatedSwarm

CHECK_S = 1.0


class Plateaus:
    """Evaluates each node's model on the test data when its rule asks for that."""

    def __init__(self, environment: Environment, swarm: SimulatedSwarm) -> None:
        self._environment = environment
        self._swarm = swarm
        self._uses_optimizer = LEARNING_MODES[environment.scenario.base_mode].uses_optimizer
        self._bursts: dict[SimulatedNode, DaemonBursts] = {}
        self._rested_step: dict[SimulatedNode, int] = {}

    def check(self) -> None:
        """Begin and end the nodes' rests. Call this every `CHECK_S` seconds."""
        if self._environment.world.now >= self._swarm.quiet_at:
            return
        for node in self._swarm.alive:
            steps = self._swarm.steps(node)
            if (bursts := self._bursts.get(node)) is None:
                self._bursts[node] = DaemonBursts(steps, uses_optimizer=self._uses_optimizer)
                node.handle(ActivityChanged(Activity.TRAINING))
            elif bursts.needs_evaluation(steps) or steps > self._rested_step.get(node, steps):
                self._evaluate(node, bursts, steps)

    def _evaluate(self, node: SimulatedNode, bursts: DaemonBursts, steps: int) -> None:
        learners = self._environment.learners
        loss = learners.evaluate(node.index, node.model()).loss
        reading = Reading(loss=loss, samples=learners.test_samples, steps=steps)
        was_training = bursts.is_training
        bursts.record(reading, self._environment.world.now)
        if bursts.is_training:
            self._rested_step.pop(node, None)
        else:
            self._rested_step[node] = steps
        if bursts.is_training != was_training:
            activity = Activity.TRAINING if bursts.is_training else Activity.SATISFIED
            node.handle(ActivityChanged(activity))
            node.handle(Pause(not bursts.is_training, PauseReason.IDLE))
