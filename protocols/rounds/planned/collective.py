"""Carry out this member's collective calls, by the rules in the module `mean`.

The calls travel in the members' progress records. Each method therefore takes this member's record,
and returns it with its new `call`, `question` and `result`.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from p2pnode.protocols.api.effects import MeanReturned
from p2pnode.protocols.api.events import DigestStated, MeanCalled
from p2pnode.protocols.api.phases import EndReason
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.records.store import TAG_BYTES, tag_of
from p2pnode.protocols.rounds.planned import mean
from p2pnode.protocols.rounds.planned.attendance import Attendance
from p2pnode.protocols.rounds.planned.pace import Pacing
from p2pnode.protocols.rounds.planned.progress import (
    CALL_ID_BYTES,
    Call,
    ProgressRecord,
    Question,
    Result,
)
from p2pnode.protocols.wire.identity import display_name


class Collective:
    """One member's side of the calls. Each event of a call is answered by one `MeanReturned`.

    Attributes:
        log: The results so far.
    """

    def __init__(
        self, log: mean.CallLog, attendance: Attendance, pacing: Pacing, context: ModeContext
    ) -> None:
        self.log = log
        self._attendance = attendance
        self._pacing = pacing
        self._randomness = context.randomness
        self._tag = tag_of(context.identity.peer)
        self._may_repeat = context.model.has_published
        self._questioned: Call | None = None  # The call that `ProgressRecord.question` is about.
        self._answered_calls: tuple[bytes, ...] = ()  # By the latest result.
        self._has_asked_for_digest = False  # For the open call.

    def begin(
        self, own: ProgressRecord, event: MeanCalled | DigestStated, turn: Turn
    ) -> ProgressRecord:
        """Make a call, or complete the open one. Look for a repeated call's result first."""
        if own.call and own.call[0].is_open and isinstance(event, DigestStated) and event.digest:
            return replace(own, call=(replace(own.call[0], values=event.digest, is_open=False),))
        own = replace(own, call=(), question=())  # The script may have abandoned a call.
        self._has_asked_for_digest = False
        call = self.log.make_call(event, own, self._new_id())
        if own.is_finished or not self._may_repeat:
            return replace(own, call=(call,))
        if (past := self.log.find(own, call)).callers:
            turn.add(self._repeated(own, past))
            return own
        self._questioned = call
        question = Question(self._new_id(), call.layout, call.span, self._tag)
        return replace(own, question=(question,))

    def recall(
        self, own: ProgressRecord, event: MeanCalled | DigestStated, steps: int, turn: Turn
    ) -> None:
        """Answer the call that a script makes after `steps`, although it has missed the end."""
        script = replace(own, steps=steps, end_reason=EndReason.NONE)
        call = self.log.make_call(event, script, self._new_id())
        turn.add(self._repeated(own, self.log.find(script, call)))

    def without_answered_call(self, record: ProgressRecord) -> ProgressRecord:
        """Correct another member's record, which states a call until the result has reached it."""
        is_answered = any(call.id in self._answered_calls for call in record.call)
        return replace(record, call=()) if is_answered or not record.plan else record

    def copy_result(
        self, own: ProgressRecord, received: Sequence[ProgressRecord], turn: Turn
    ) -> ProgressRecord:
        """Take another caller's result, and withdraw an own result that all have received."""
        for call in own.call:
            result = mean.find_result(call.id, call, received)
            if result is not None and not call.is_open and self._has_seen_callers(own, result):
                own = self._return(own, result, turn)
        members = self._attendance.members
        online = [each for each in received if each.author in members]
        online = [each for each in online if not members[each.author].is_silent]
        waiting = {call.id for each in online for call in each.call}
        waiting |= {question.id for each in online for question in each.question}
        needed = tuple(each for each in own.result if waiting.intersection(each.calls))
        return own if needed == own.result else replace(own, result=needed)

    def _has_seen_callers(self, own: ProgressRecord, result: Result) -> bool:
        """Return False while a caller's record is older than its call.

        Whoever leaves a call shows the result to those that it knows to wait in it. Any other would
        see it in its next call, and decide without it.
        """
        tags = {call_id[:TAG_BYTES] for call_id in result.calls}
        return not any(
            tag_of(member.record.author) in tags
            and not member.is_silent
            and mean.is_before_call(member.record, own, result)
            for member in self._attendance.expected
        )

    def ask(
        self, own: ProgressRecord, received: Sequence[ProgressRecord], turn: Turn
    ) -> ProgressRecord:
        """Ask another member until it has answered, and then return the result or make the call."""
        is_behind = own.steps < self._pacing.first_step
        self._may_repeat |= is_behind
        call = self._questioned
        if call is None or not own.question:
            return own
        [question] = own.question
        witnesses = [tag_of(record.author) for record in self._pacing.witnesses]
        result = mean.find_result(question.id, call, received)
        if result is None and witnesses:
            asked = question.member if question.member in witnesses else witnesses[0]
            return replace(own, question=(replace(question, member=asked),))
        if result is not None and result.callers:
            turn.add(self._repeated(own, result))
            self.log.add(own, call, result)
        elif is_behind:
            turn.add(self._repeated(own, mean.UNKNOWN))
        else:
            own = replace(own, call=(call,))
        return replace(own, question=())

    def answer(self, own: ProgressRecord, turn: Turn) -> ProgressRecord:
        """Decide this member's call if that is up to it, or else answer another's question."""
        if own.call and own.end_reason is EndReason.MISSED:
            own = replace(own, call=())
            turn.add(self._repeated(own, mean.UNKNOWN))
        elif own.call and self._attendance.has_quorum and not self._pacing.awaited:
            own = self._decide(own, turn)
        return own if own.result else self._answer_question(own)  # A record holds one result.

    def _decide(self, own: ProgressRecord, turn: Turn) -> ProgressRecord:
        calls = [caller.call[0] for caller in self._pacing.callers()]
        if not own.call[0].is_open:
            return self._return(own, mean.decide(calls), turn)
        if not self._has_asked_for_digest:
            self._has_asked_for_digest = True
            turn.add(MeanReturned((), len(calls), is_unanimous=False, unmatched=(), is_open=True))
        return own

    def is_urgent(self, own: ProgressRecord, published: ProgressRecord) -> bool:
        """Return True if a script waits for what this member's `published` record lacks."""
        if (own.call or own.question) not in ((), published.call or published.question):
            return True
        if own.result in ((), published.result):
            return False
        [result] = own.result
        has_shown_call = any(
            each.id in result.calls and not each.is_open for each in published.call
        )
        return not (has_shown_call and result.callers == self._pacing.possible_callers)

    def _answer_question(self, own: ProgressRecord) -> ProgressRecord:
        for member in self._attendance.members.values():
            for question in member.record.question:
                if question.member == self._tag and not member.is_silent:
                    result = self.log.find(member.record, question)
                    return replace(own, result=(replace(result, calls=(question.id,)),))
        return own

    def _return(self, own: ProgressRecord, result: Result, turn: Turn) -> ProgressRecord:
        attendance = self._attendance
        self._may_repeat &= len(result.calls) == 1
        self._answered_calls = result.calls
        attendance.withdraw_calls(result.calls)
        tags = {call_id[:TAG_BYTES] for call_id in result.calls}
        expected = (member.record for member in attendance.expected)
        callers = (record for record in expected if record.is_stepping and record.makes_calls)
        non_finite_tags = {call_id[:TAG_BYTES] for call_id in result.non_finite}
        records = [own, *attendance.records]
        returned = MeanReturned(
            values=mean.unpack_values(result.values),
            callers=len(result.calls),
            is_unanimous=result.is_unanimous,
            unmatched=_names(each for each in callers if tag_of(each.author) not in tags),
            non_finite=_names(each for each in records if tag_of(each.author) in non_finite_tags),
            other_callers=self._other_callers(own, result),
        )
        turn.add(returned)
        if not own.is_finished:
            self.log.add(own, own.call[0], result)
        return replace(own, call=(), result=(result,))

    def _repeated(self, own: ProgressRecord, result: Result) -> MeanReturned:
        return MeanReturned(
            values=mean.unpack_values(result.values),
            callers=result.callers,
            is_unanimous=result.is_unanimous,
            unmatched=(),
            is_repeated=True,
            other_callers=self._other_callers(own, result),
        )

    def _other_callers(self, own: ProgressRecord, result: Result) -> int:
        """The first mean of a run is compared with the members that have trained until then."""
        means = (past for past in self.log.past if past.steps and past.result.values)
        counts = {past.result.callers for past in means}
        if not counts:
            records = (own, *self._attendance.records)
            trainers = [each for each in records if each.makes_calls and each.counted_steps]
            sites = set(_names(each for each in trainers if not each.is_successor))
            counts = {max(result.callers, len(sites))}
        return max(counts - {result.callers}, default=0)

    def _new_id(self) -> bytes:
        size = CALL_ID_BYTES - TAG_BYTES
        return self._tag + self._randomness.getrandbits(8 * size).to_bytes(size)


def _names(records: Iterable[ProgressRecord]) -> tuple[str, ...]:
    return tuple(sorted(display_name(record.name, record.author) for record in records))
