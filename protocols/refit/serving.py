"""Decide which fitted model the trainer serves, and keep it informed.

The result for the current shared model comes first. In an open-ended run, the trainer copies the
model on which a layer was fitted, and serves that copy while training goes on. The trainer learns
how each refit has ended, and decides by itself when it prefers the model that it has kept.
"""

from p2pnode.protocols.api.jobs import LayerUsed, UseLayer
from p2pnode.protocols.api.refit import FittedLayer, ModelCut
from p2pnode.protocols.refit.result import Result
from p2pnode.protocols.refit.results import Results
from p2pnode.protocols.wire.identity import PeerId


class Serving:
    """Applies the rules in the module docstring for one member.

    Args:
        is_restarted: True if the trainer may have a kept model from a checkpoint.

    Attributes:
        copied: The result whose model the trainer has copied.
        copy_expires_at: The number of ledger entries from which that copy is too old.
        prefers_kept: As the trainer has last reported, like `is_refused`.
    """

    def __init__(self, results: Results, *, is_restarted: bool) -> None:
        self.copied: Result | None = None
        self.copy_expires_at = 0
        self.prefers_kept = False
        self.is_refused = False
        self._results = results
        self._served: bytes | None = None if is_restarted else b""  # An id. None forces a job.
        self._told = b""  # The id of the last result for a current model that the trainer has got.
        self._untold: Result | None = None  # For a model that the trainer holds.
        self._releases_absent = False
        self._is_job_running = False

    @property
    def result(self) -> Result | None:
        """The result with a layer that should be served."""
        current = self._results.current
        return current if current is not None and current.has_layer else self.copied

    @property
    def _result_id(self) -> bytes:
        """A result is served again once its attachment has arrived."""
        result = self.result
        return b"" if result is None else result.id + bytes([result.lacks_attachment])

    @property
    def is_outdated(self) -> bool:
        """True until the trainer serves what it should."""
        current = self._results.current
        if self._is_job_running or (current is not None and current.id != self._told):
            return True
        return self._served != self._result_id

    @property
    def needs_current_model(self) -> bool:
        """True if `take_job` needs a sum that is up to date."""
        return self.result is not None and self.result is self._results.current

    @property
    def has_fitted_current_model(self) -> bool:
        """True if the trainer serves the current shared model, with a fitted layer."""
        return self.needs_current_model and not self.is_refused

    def on_held_result(self, result: Result, *, is_served: bool, expires_at: int) -> None:
        """Record the result for the model that the trainer holds, while training has gone on."""
        self.drop_copy()
        self._untold = result
        if is_served and result.has_layer:
            self.copied = result
            self.copy_expires_at = expires_at

    def drop_copy(self) -> None:
        """Serve no copy any more."""
        self.copied = None
        self._untold = None
        self._served = None

    def release_absent(self) -> None:
        """Record that the absent members are gone for good."""
        self.drop_copy()
        self._releases_absent = True

    def exclude(self, peer: PeerId) -> None:
        """Stop serving a banned member's layer."""
        if self.copied is not None and self.copied.body.author == peer:
            self.drop_copy()

    def on_history_replaced(self) -> None:
        """Give up what belongs to the former sum, unlike a copy. A running job has no result."""
        if self._is_job_running or self.needs_current_model or self._untold is not None:
            self.drop_copy()
        self._is_job_running = False

    def take_job(self, current: ModelCut, *, expires_at: int, is_checked: bool) -> UseLayer:
        """Return the job that ends `is_outdated`. `current` names the current shared model."""
        result = self._results.current or self._untold
        cut = current if self.needs_current_model else None
        if self._results.current is not None:
            self._told = self._results.current.id
            self.copied = result if cut is not None and cut.is_copied else None
            self.copy_expires_at = expires_at
        job = UseLayer(
            layer=FittedLayer() if result is None else result.body.layer,
            cut=cut,
            is_checked=is_checked,
            outcome=None if result is None else result.body.report.outcome,
            releases_absent=self._releases_absent,
            attachment=b"" if result is None else result.attachment,
        )
        self._served = self._result_id
        self._untold = None
        self._releases_absent = False
        self._is_job_running = True
        return job

    def on_job_done(self, result: LayerUsed) -> None:
        """Record that the job has ended."""
        self._is_job_running = False
        self.prefers_kept = result.prefers_kept
        self.is_refused = result.is_refused
        self._results.attach(result.attachment)
        current = self._results.current
        is_lost = current is not None and current.lacks_attachment and not self.is_outdated
        if is_lost and not self._results.is_final:  # Perhaps no peer has it either.
            self._results.clear()
