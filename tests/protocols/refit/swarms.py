"""What the tests of swarms that refit have in common."""

from p2pnode.protocols.api import events as ev


def rest(swarm):
    for node in swarm.running:
        swarm.post(node.number, ev.Pause(True, ev.PauseReason.WAITING))


def served(node):
    return tuple(each.numpy().tobytes() for each in node.model.state().values())


def are_all_fitted(swarm, numbers=()):
    return all(each.refit.is_used and not each.pending for each in swarm.statuses(numbers))
