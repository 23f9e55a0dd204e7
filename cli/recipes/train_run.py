"""The stages of `p2pnode train`, and its output. The training is in `p2pnode.recipes`."""

import json
import select
import shlex
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch

from p2pnode.cli.recipes.progress import progress_display, reachable_members
from p2pnode.cli.recipes.recipe_options import NODE_DIRECTORY
from p2pnode.cli.recipes.run_flags import RunFlags
from p2pnode.cli.recipes.train_view import describe_comparison, describe_scores
from p2pnode.cli.render import Document, Screen
from p2pnode.config.invitation import date, decode
from p2pnode.cpus import default_threads
from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.ipc.statistics import COUNT_MIN
from p2pnode.loop.outcome import Outcome
from p2pnode.loop.swarm import Swarm, join
from p2pnode.metadata.statistics import SwarmStatistics
from p2pnode.notices import notify, printable
from p2pnode.paths import exists
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.recipes.agreement import AgreedSetup, agree
from p2pnode.recipes.comparison import Comparison
from p2pnode.recipes.ending import LocalEnding
from p2pnode.recipes.examples import Examples
from p2pnode.recipes.holdout import VALIDATION_FRACTION
from p2pnode.recipes.local_table import TableReader
from p2pnode.recipes.optimization import TRAINING_ROUNDS, mean_loss, predict, steps_per_round
from p2pnode.recipes.result import EvaluationRow, ModelCard, read_card, write_result
from p2pnode.recipes.session import SupervisedSession
from p2pnode.status.evaluation import SwarmEvaluation
from p2pnode.status.progress import describe_run
from p2pnode.status.reach import inviter_warning
from p2pnode.storage.directory import CHOICES_FILE
from p2pnode.storage.durable import write_atomically

ALONE_DIRECTORY = "alone"
REPORT_INTERVAL_S = 2.0  # Between two evaluations for `status` while training.
EVALUATORS_WAIT_S = 120.0
SCORES_WAIT_S = 10.0  # For the other members' final scores, which may never come.
SCORES_POLL_S = 0.2
REPORT_NOTICE = (
    "after each round, all members receive your validation loss and its number of examples"
)
EVALUATION_NOTICE = (
    "all members receive totals from your evaluations, such as the loss, counts per class and "
    "histograms of the model's scores"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainOptions:
    """The command's flags. `choices` are those of the creator that shape the model."""

    path: Path
    out: Path
    invitation: str | None
    config: dict[str, object]
    run: RunFlags
    choices: Mapping[str, Any]
    members: int | None
    evaluates_only: bool
    seed: int

    @property
    def directory(self) -> Path:
        """The node's data directory."""
        return self.out.absolute() / NODE_DIRECTORY


def run_stages(reader: TableReader, options: TrainOptions, screen: Screen) -> None:
    """Agree with the other members, train, and write and print the result."""
    earlier_choices = _check_choices(options)
    options.run.announce_new_run(screen, is_invited=options.invitation is not None)
    lobby = _Lobby(options, screen)
    with screen.newline_on_interrupt():
        agreement = agree(
            reader,
            options.path,
            continue_finished=options.run.continues,
            invitation=options.invitation,
            directory=options.directory,
            config=options.config,
            publishes=not options.evaluates_only,
            should_start=lobby.should_start,
            on_invitation=lobby.on_invitation,
        )
    training, validation = agreement.data.tensors(agreement.description)
    if options.evaluates_only:
        validation = training + validation
    torch.set_num_threads(default_threads())  # Threads that share a CPU wait for each other.
    torch.manual_seed(options.seed)
    mean_count = (1 - VALIDATION_FRACTION) * agreement.count / max(1, agreement.members)
    round_steps = steps_per_round(mean_count)
    evaluators = agreement.present - agreement.members
    is_counted = lobby.has_invited or not options.members
    trainers = agreement.members if is_counted else (options.members or 0) - evaluators
    swarm = join(
        agreement.description.build_model(),
        steps=TRAINING_ROUNDS * round_steps,
        min_members=max(1, trainers),
        resume_step="run",
        continue_finished=options.run.continues,
        samples=0 if options.evaluates_only else len(training),
        invitation=options.invitation,
        data_dir=options.directory,
        quiet=True,
        config=options.config,
        metadata=agreement.metadata,
    )
    with swarm:  # An exception leaves the run resumable.
        choices = options.choices if lobby.has_invited else earlier_choices
        if choices is not None:  # A continued run has a new directory.
            write_atomically(swarm.run.directory / CHOICES_FILE, json.dumps(choices).encode())
        if evaluators and lobby.has_invited:
            _wait_for_evaluators(swarm, agreement.present)
        own = None if options.evaluates_only else training
        member = _Member(swarm, agreement, options, screen, training=own, validation=validation)
        if options.invitation is None and not lobby.has_invited:
            with suppress(ConfigError):  # A guest's own invitation may have expired.
                lobby.show_command(swarm.invite())
        member.run(round_steps)


def _wait_for_evaluators(swarm: Swarm, members: int) -> None:
    """They are no part of the quorum, and a short run would end before they have joined."""
    deadline = time.monotonic() + EVALUATORS_WAIT_S
    while len(swarm.status().members) < members and time.monotonic() < deadline:
        time.sleep(SCORES_POLL_S)


def _check_choices(options: TrainOptions) -> Mapping[str, Any] | None:
    """Return the choices of a resumed run. Refuse other flags, which would have no effect."""
    run = options.run.resumed
    if run is None or not exists(path := run.directory / CHOICES_FILE):
        return None
    try:
        stored = dict(json.loads(path.read_bytes()))
    except ValueError, TypeError:
        raise ConfigError(
            f"{path}, which has the flags of the run, is damaged",
            "remove it, and repeat the flags of the first start",
            code=ErrorCode.DAMAGED_FILE,
            subject=str(path),
        ) from None
    for name, value in options.choices.items():
        if value and value != stored.get(name):
            raise ConfigError(
                f"the run in {options.out} was started with another --{name}",
                "omit the flag to resume it",
                "name a new run with --run",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject=f"--{name}",
            )
    return stored


def _count_earlier_members(out: Path) -> int:
    """Return how many members have trained the model in `out`, or 0 without a model."""
    card = read_card(out)
    return len(card.members) if card else 0


class _Lobby:
    """The creator's wait for the other members' statistics."""

    def __init__(self, options: TrainOptions, screen: Screen) -> None:
        self.has_invited = False
        self._options = options
        self._screen = screen
        self._is_interactive = sys.stdin is not None and sys.stdin.isatty()
        earlier = _count_earlier_members(options.out)
        self._members = options.members or (earlier if earlier > 1 else None)

    def show_command(self, invitation: str) -> None:
        theirs = f"theirs{self._options.path.suffix}"
        show = self._screen.message if self._screen.as_json else self._screen.text
        command = self._options.run.partner_command(invitation, theirs)
        show(f"others can join with this line, ending in data of their own:\n{command}")
        self._screen.message(
            f"keep it secret: until {date(decode(invitation).expires)}, whoever has it can join, "
            "read your columns and their statistics, and read and change the model"
        )
        if warning := inviter_warning(decode(invitation)):
            self._screen.message(f"warning: {warning}")

    def on_invitation(self, answer: dict[str, Any]) -> None:
        self.has_invited = True
        self.show_command(answer["invitation"])
        if self._members is None and self._is_interactive:
            self._screen.message("press Enter when all members have joined")
        elif self._members is None:
            self._screen.message(
                with_hints(
                    "starting now, so your data alone decides the classes and the scaling",
                    "pass --members N to wait for the others",
                )
            )
        elif self._members > 1:
            reason = "" if self._options.members else ", as last time; --members changes that"
            self._screen.message(f"waiting until there are {self._members} members{reason}")

    def should_start(self, statistics: SwarmStatistics) -> bool:
        members = self._members
        if members is not None and len(statistics.members) >= members:
            return True
        if not self._is_interactive:
            return members is None
        is_ready = bool(select.select([sys.stdin], [], [], 0)[0])
        return is_ready and bool(sys.stdin.readline())


class _Member:
    """Trains in the swarm, and writes and reports the result."""

    def __init__(
        self,
        swarm: Swarm,
        agreement: AgreedSetup,
        options: TrainOptions,
        screen: Screen,
        *,
        training: Examples | None,
        validation: Examples,
    ) -> None:
        if training is not None:
            notify(REPORT_NOTICE)
        if len(validation) >= COUNT_MIN:
            notify(EVALUATION_NOTICE)
        self._swarm = swarm
        self._description = agreement.description
        self._options = options
        self._screen = screen
        self._training = training
        self._validation = validation
        self._ending: LocalEnding | None = None
        self._name = swarm.status().name

    def run(self, round_steps: int) -> None:
        """Train, close the swarm, and print the result."""
        swarm = self._swarm
        out = self._options.out
        if rounds := swarm.steps // round_steps:
            self._screen.message(
                with_hints(
                    f"resuming from round {rounds:,} in {out}",
                    "to start over, name a new run with --run",
                )
            )
        try:
            with self._screen.newline_on_interrupt():
                self._train(round_steps)
                own_metrics = self._report_evaluation()
                evaluation = self._wait_for_scores()
                own = EvaluationRow(self._name, len(self._validation), own_metrics)
                outcome = swarm.close()
        except KeyboardInterrupt:
            self._screen.message(f"training is not finished; the same command resumes {out}")
            raise
        self._screen.answer(self._finish(outcome, evaluation, _list_scores(evaluation, own)))

    def _train(self, round_steps: int) -> None:
        swarm = self._swarm
        session = SupervisedSession(
            swarm,
            self._description,
            training=self._training,
            validation=self._validation,
            round_steps=round_steps,
            seed=self._options.seed,
        )
        report_at = 0.0
        with progress_display(self._screen, lambda: reachable_members(swarm.status())) as show:
            for number, loss in session.train():
                note = f"round {number} of {TRAINING_ROUNDS}, pooled held-out loss {loss:.3f}"
                show(note)
                if time.monotonic() >= report_at:
                    report_at = time.monotonic() + REPORT_INTERVAL_S
                    with swarm.shared():
                        self._report_evaluation()

    def _report_evaluation(self) -> dict[str, float]:
        examples = self._validation
        if not len(examples):
            return {}
        loss = mean_loss(self._description, self._swarm.model, examples)
        outputs = predict(self._swarm.model, examples.inputs)
        return self._swarm.report_evaluation(outputs, examples.targets, loss=loss)

    def _wait_for_scores(self) -> SwarmEvaluation:
        """Wait a limited time until the members have evaluated the final model."""
        # Members of a larger swarm report less often.
        spacing_s = LAPTOP.presence_s * len(self._swarm.status().members)
        deadline = time.monotonic() + SCORES_WAIT_S + spacing_s
        while True:
            time.sleep(SCORES_POLL_S)
            evaluation = self._swarm.status().evaluation
            models = {member.model for member in evaluation.members}
            if len(models) <= 1 or time.monotonic() >= deadline:
                return evaluation

    def _finish(
        self, outcome: Outcome, evaluation: SwarmEvaluation, scores: list[EvaluationRow]
    ) -> Document:
        """Write the result and print it."""
        screen = self._screen
        out = self._options.out
        trainers = [printable(member.name) for member in outcome.members]
        card = ModelCard(trainers, self._swarm.steps, scores, outcome.digest)
        has_partners = sum(not member.is_missing for member in outcome.members) > 1
        written, comparison = self._write(card, has_partners=has_partners)
        if not screen.as_json:
            screen.text(describe_scores(card.scores))
            if evaluation.pooled and not evaluation.is_complete:
                screen.text(f"  pooled: {evaluation.caveat}")
            if comparison is not None and self._ending is not None:
                text = describe_comparison(
                    comparison,
                    out / ALONE_DIRECTORY,
                    classes=self._description.classes,
                    new_classes=self._ending.missing_classes,
                )
                screen.text(text)
        if written is not None:
            command = f"p2pnode predict {shlex.quote(str(written))} DATA"
            screen.message(f"wrote {written}; to use it: {command}")
        record = describe_run(outcome.run_id, outcome.run_name, outcome.digest, outcome.members)
        screen.message(printable(record))
        return {
            "model": None if written is None else str(written),
            "digest": card.digest,
            "rounds": TRAINING_ROUNDS,
            "steps": card.steps,
            "scores": [asdict(score) for score in card.scores],
            "comparison": None if comparison is None else asdict(comparison),
        }

    def _train_alone(self) -> None:
        """Train and write the models that need no partners."""
        if self._training is not None:
            self._screen.message(
                "training on your data alone, for comparison; this can take as long again"
            )
            description = self._description
            ending = LocalEnding(
                description, self._training, self._validation, seed=self._options.seed
            )
            steps = TRAINING_ROUNDS * steps_per_round(len(self._training))
            card = ModelCard([self._name], steps, [], digest="none (trained alone)")
            directory = self._options.out / ALONE_DIRECTORY
            write_result(directory, description, ending.network, card, ending.alone)
            self._ending = ending

    def _write(
        self, card: ModelCard, *, has_partners: bool
    ) -> tuple[Path | None, Comparison | None]:
        """Write this member's model, and return its directory, if any.

        Only a joint model replaces a joint model. The shared model is written first, because the
        run is already over, and would not resume if the local training were interrupted.
        """
        out = self._options.out
        if not has_partners and _count_earlier_members(out) > 1:
            self._screen.message(
                with_hints(
                    f"warning: only one member trained to the end, so {out} keeps its joint model",
                    "train again while the others are online",
                )
            )
            self._train_alone()
            alone = out / ALONE_DIRECTORY if self._ending else None
            return alone, None
        shared = self._description.build_model().eval()
        shared.load_state_dict(self._swarm.model.state_dict())
        write_result(out, self._description, shared, card)
        self._screen.message(f"saved the shared model in {out}")
        self._train_alone()
        blend, comparison = self._ending.finish(shared) if self._ending else (None, None)
        if blend is not None:
            write_result(out, self._description, shared, card, blend)
            self._screen.message(f"your model is a blend: {blend.describe()}")
        return out, (comparison if has_partners else None)


def _list_scores(evaluation: SwarmEvaluation, own: EvaluationRow) -> list[EvaluationRow]:
    """Return this member's score, those of the others, and the pooled score."""
    models = [member.model for member in evaluation.members if member.is_local]
    scores = [own]
    for member in evaluation.members:
        if not member.is_local:
            note = " (another version of the model)" if models and member.model != models[0] else ""
            scores.append(EvaluationRow(member.name + note, member.count, member.metrics))
    if evaluation.pooled is not None and evaluation.pooled.members > 1:
        scores.append(EvaluationRow("pooled", evaluation.pooled.count, evaluation.pooled.metrics))
    return scores
