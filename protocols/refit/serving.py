"""Decide which fitted model the trainer serves, and keep it informed.

The result for the current shared model comes first. In an open-ended run, the trainer copies the
model on which a layer was fitted, and serves that copy while training goes on.
"""

from p2pnode.protocols.api.jobs import UseLayer
from p2pnode.protocols.api.refit import FittedLayer, ModelCut
from p2pnode.protocols.refit.results import Result, Results
from p2pnode.protocols.wire.identity import PeerId


class Serving:
    """Applies the rules in the module docstring for one member.

    Attributes:
        copied: The result whose model the trainer has copied.
        copy_expires_at: The number of ledger entries from which that copy is too old.
    """

    def __init__(self, results: Results) -> None:
        self.copied: Result | None = None
        self.copy_expires_at = 0
        self._results = results
        self._served: bytes | None = b""  # The id of a result. None forces a job.
        self._is_job_running = False

    @property
    def result(self) -> Result | None:
        """The result with a layer that should be served."""
        current = self._results.current
        return current if current is not None and current.has_layer else self.copied

    @property
    def is_outdated(self) -> bool:
        """True until the trainer serves what it should."""
        result = self.result
        return self._is_job_running or self._served != (b"" if result is None else result.id)

    @property
    def needs_current_model(self) -> bool:
        """True if `take_job` needs a sum that is up to date."""
        return self.result is not None and self.result is self._results.current

    def replace_copy(self, result: Result | None, *, expires_at: int = 0) -> None:
        """Serve the model that the trainer holds for a refit that has ended, or else none."""
        self.copied = result
        self.copy_expires_at = expires_at
        self._served = None

    def exclude(self, peer: PeerId) -> None:
        """Stop serving a banned member's layer."""
        if self.copied is not None and self.copied.body.author == peer:
            self.replace_copy(None)

    def on_history_replaced(self) -> None:
        """Give up what belongs to the former sum. A running job has no result."""
        self._is_job_running = False
        if self._served != b"":
            self.replace_copy(None)

    def take_job(self, current: ModelCut, *, expires_at: int, is_checked: bool) -> UseLayer:
        """Return the job that ends `is_outdated`. `current` names the current shared model."""
        result = self.result
        cut = current if self.needs_current_model else None
        if cut is not None:
            self.replace_copy(result if cut.is_copied else None, expires_at=expires_at)
        self._served = b"" if result is None else result.id
        self._is_job_running = True
        return UseLayer(FittedLayer() if result is None else result.body.layer, cut, is_checked)

    def on_job_done(self) -> None:
        """Record that the job has ended."""
        self._is_job_running = False
