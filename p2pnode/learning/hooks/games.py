"""Detect a *game*: optimizers that take turns, each with a loss of its own, as in a GAN.

A *turn* is a run of steps on the same parameters. If two optimizers share a loss, the second finds
the gradient tensor that existed at the step of the first. In a game, a backward pass has replaced
that tensor. No value is read, so nothing waits for a GPU.
"""

import weakref
from collections.abc import Callable, Mapping, Sequence

from torch import Tensor
from torch.utils.module_tracker import ModuleTracker

GAME_TURNS = 4  # Turns in a row that each had a backward pass of their own.
TURN_STEPS_MAX = 20  # A longer turn is a phase. The critic of a WGAN takes 5 steps.


class GameDetector:
    """Follows the optimizer steps of one model.

    Attributes:
        is_game: True once a game has been detected.
    """

    def __init__(self) -> None:
        self.is_game = False
        # A player is named after its first parameter with a gradient.
        self._player = ""
        self._gradients: dict[str, Callable[[], Tensor | None]] = {}  # By player; weak references.
        self._turns = 0
        self._turn_steps = 0
        self._tracker = ModuleTracker()

    def record_step(self, trained: Sequence[str], parameters: Mapping[str, Tensor]) -> None:
        """Record a step whose gradients have been computed.

        Args:
            trained: The names of the optimizer's parameters.
            parameters: All shared parameters of the model.
        """
        if self._tracker.is_bw:  # Each parameter has an optimizer that steps in the backward pass.
            return
        player = next((name for name in trained if parameters[name].grad is not None), None)
        if player is None:
            return
        last_gradient = self._gradients.setdefault(player, lambda: None)
        if self._player not in trained:
            self._begin_turn(shares_loss=last_gradient() is parameters[player].grad)
        self._player = player
        self._turn_steps += 1
        for name in self._gradients.keys() & parameters.keys():
            if (gradient := parameters[name].grad) is not None:
                self._gradients[name] = weakref.ref(gradient)

    def _begin_turn(self, *, shares_loss: bool) -> None:
        follows_phase = self._turn_steps > TURN_STEPS_MAX
        self._turns = 0 if shares_loss or follows_phase else self._turns + 1
        self._turn_steps = 0
        self.is_game |= self._turns > GAME_TURNS
