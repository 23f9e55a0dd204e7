"""`p2pnode tune`: its flags and its output. The training is in `p2pnode.recipes.tuning`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pnode.cli.node_options import Name, PublicNetwork, Sets
from p2pnode.cli.options import AsJson
from p2pnode.cli.recipes.model_consent import confirm_model
from p2pnode.cli.recipes.recipe_options import (
    NODE_DIRECTORY,
    naming_out_flag,
    node_config,
    read_invitation,
    refuse_creator_flags,
)
from p2pnode.cli.recipes.run_flags import RETURN_ADVICE, Continue, RunFlags, RunName
from p2pnode.cli.recipes.tune_privacy import resolve_budget, train_privately
from p2pnode.cli.recipes.tune_view import describe_evaluation, describe_shortfall
from p2pnode.cli.render import Document, Screen, size
from p2pnode.config.invitation import Invitation, decode
from p2pnode.config.loading import load
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.reach import invitation_reach, inviter_warning

if TYPE_CHECKING:
    from p2pnode.cli.recipes.progress import ProgressDisplay
    from p2pnode.loop.rehearsal import RehearsalResult
    from p2pnode.loop.swarm import Swarm
    from p2pnode.recipes.tuning.adapter_spec import AdapterSpec
    from p2pnode.recipes.tuning.session import TuningSession

POLL_INTERVAL_S = 1.0
STAY_WAIT_S = 3.0  # For the last local updates to reach the shared adapter before its evaluation.
NO_STAY_WAIT_S = 10.0  # For the peers to receive the last updates, and to answer them.
USAGE = """\
wrote {out}/shared (the swarm's adapter) and {out}/local (yours, after your last step). To use one:
  p2pnode       p2pnode predict {out}
  transformers  base = AutoModelForCausalLM.from_pretrained("{model}", dtype="{dtype}")
                PeftModel.from_pretrained(base, "{out}/shared")
  llama.cpp     in its source directory:
                python convert_hf_to_gguf.py DIRECTORY_OF_THE_BASE_MODEL --outfile BASE.gguf
                python convert_lora_to_gguf.py {out}/shared --outfile adapter.gguf
                llama-cli -m BASE.gguf --lora adapter.gguf
  Ollama        a Modelfile with the lines `FROM BASE.gguf`, `ADAPTER adapter.gguf`{system};
                then `ollama create tuned`"""


def tune(
    source: Annotated[
        str,
        typer.Argument(
            metavar="MODEL|INVITATION",
            help="A model's name on Hugging Face or its directory; or an invitation.",
        ),
    ],
    data: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", help="Text, Markdown, CSV, JSON or JSON Lines; or a directory of them."
        ),
    ],
    out: Annotated[
        Path | None,
        typer.Option(
            help="Directory for the results and the node. [default: FILE's name + -tuned]"
        ),
    ] = None,
    steps: Annotated[
        int | None,
        typer.Option(
            min=0,
            help="Total steps in the run, excluding rehearsal. [default: until the held-out "
            "loss stops improving]",
        ),
    ] = None,
    batch_size: Annotated[int, typer.Option(min=1, help="Examples per step.")] = 4,
    learning_rate: Annotated[
        float | None,
        typer.Option(min=0.0, help="AdamW's learning rate. [default: 0.002, less for wide models]"),
    ] = None,
    max_length: Annotated[
        int, typer.Option(min=8, help="Examples are truncated to this many tokens.")
    ] = 1024,
    revision: Annotated[
        str | None, typer.Option(help="Creator only: commit of the model. [default: the newest]")
    ] = None,
    rank: Annotated[
        int | None,
        typer.Option(min=1, max=256, help="Creator only: rank of the adapter. [default: 8]"),
    ] = None,
    layers: Annotated[
        str | None,
        typer.Option(help="Creator only: layers to adapt, as q_proj,v_proj. [default: all linear]"),
    ] = None,
    seed: Annotated[
        int, typer.Option(min=0, help="Creator only: seed of the adapter's initial weights.")
    ] = 0,
    stay: Annotated[
        bool,
        typer.Option(
            help="Stay in the swarm until Ctrl-C, and retrain on your examples if the shared "
            "adapter forgets them."
        ),
    ] = True,
    yes: Annotated[
        bool,
        typer.Option("--yes", "-y", help="Load the model that the creator chose without asking."),
    ] = False,
    run: RunName = None,
    continues: Continue = False,
    name: Name = None,
    public_network: PublicNetwork = None,
    sets: Sets = None,
    as_json: AsJson = False,
) -> None:
    """Fine-tune a language model with others, keeping your texts local.

    The first member names a model and gets a command to send to the others. All members train one
    LoRA adapter. Running the command again resumes an interrupted run, or starts a new run after a
    finished run. `--set private.epsilon=8` sets a privacy budget.
    """
    from p2pnode.recipes.tuning.examples import read_examples

    check_packages()
    screen = Screen(as_json)
    out = (out or Path(f"{(data.resolve() if data.is_dir() else data).stem}-tuned")).expanduser()
    invitation = read_invitation(source)
    directory = out.absolute() / NODE_DIRECTORY
    config = node_config(sets, directory, name=name, public_network=public_network, run=run)
    private = resolve_budget(config, directory, steps=steps)
    if private is not None:
        config["private"] = asdict(private)
    training, validation = read_examples(data, is_private=private is not None)
    flags = {"revision": revision, "rank": rank, "layers": layers and sorted(layers.split(","))}
    creator_flags = {key: value for key, value in flags.items() if value}
    if invitation is not None:
        refuse_creator_flags(creator_flags)

    # These imports take seconds, so they follow the quick checks.
    from p2pnode.loop.joining import JOIN_VARIABLE, TIMEOUT_S
    from p2pnode.loop.metadata import swarm_metadata
    from p2pnode.loop.swarm import join
    from p2pnode.recipes.model_files import locate_model
    from p2pnode.recipes.tuning.answers import check_chats
    from p2pnode.recipes.tuning.base_model import load_model
    from p2pnode.recipes.tuning.saved_adapter import is_recorded, prepare_output
    from p2pnode.recipes.tuning.session import TuningSession

    with naming_out_flag():
        settings = load({**config, "data_dir": directory})
        run_flags = RunFlags.read(settings, continues=continues)
        run_flags.announce_new_run(screen, is_invited=invitation is not None)
        os.environ.pop(JOIN_VARIABLE, None)  # Only the command line names a swarm to join.
        metadata = swarm_metadata(
            continue_finished=continues,
            invitation=invitation,
            data_dir=directory,
            config=config,
            wait_s=TIMEOUT_S if invitation else 0.0,
        )
        spec = _resolve_spec(metadata, None if invitation else source, creator_flags)
        files = locate_model(spec.model, spec.revision)
        spec = replace(spec, revision=spec.revision or files.commit)
        if invitation is not None and not is_recorded(out, files):
            confirm_model(files, screen, yes=yes)
        model, tokenizer = load_model(spec, seed=seed, source=files)
        check_chats(tokenizer, training + validation)
        swarm = join(
            model,
            continue_finished=continues,
            samples=len(training),
            invitation=invitation,
            data_dir=directory,
            config=config,
            metadata=metadata or spec.to_metadata(),
            rehearses=True,
            quiet=True,
            adds_noise=bool(private),
        )
    with swarm, _suspending_on_interrupt(swarm, screen, out):
        offered = swarm.invite()
        join_command = run_flags.partner_command("tune", offered, f"theirs{data.suffix}")
        show = screen.message if as_json else screen.text
        show(f"others can join with this line, ending in a file of their own:\n{join_command}")
        screen.message("keep it secret: whoever has it can read and change the adapter")
        if invitation is None and (warning := inviter_warning(decode(offered))):
            screen.message(f"warning: {warning}")
        if not settings.name:
            screen.message(f"others see you as {swarm.status().name}; choose a name with --name")
        session = TuningSession(
            swarm,
            tokenizer,
            training=training,
            validation=validation,
            out=out,
            batch_size=batch_size,
            learning_rate=learning_rate,
            max_length=max_length,
        )
        prepare_output(out, spec, files, run_id=swarm.run.id, is_chat="prompt" in training[0])
        if swarm.steps:
            screen.message(
                f"resuming from step {session.regular_steps:,} in {out}; to start over, name a "
                "new run with --run"
            )
        _run(session, screen, decode(offered), base_model=spec.model, steps=steps, stay=stay)
        screen.message(RETURN_ADVICE)
        swarm.leave()


@contextmanager
def _suspending_on_interrupt(swarm: Swarm, screen: Screen, out: Path) -> Iterator[None]:
    """Publish the last steps after Ctrl-C. After an error, they may be harmful."""
    try:
        yield
    except KeyboardInterrupt:
        if swarm.steps:
            step = max(0, swarm.steps - swarm.rehearsal_steps)
            screen.message(f"saving step {step:,} in {out}; the same command resumes")
        swarm.suspend()
        raise


def check_packages() -> None:
    """Raise `ConfigError` unless the extra `tune` is installed."""
    missing = [package for package in ("trl", "peft", "datasets") if find_spec(package) is None]
    if missing:
        raise ConfigError(
            f"tuning needs {', '.join(missing)}; run: pip install 'p2pnode[tune]'",
            code=ErrorCode.MISSING_PACKAGE,
            subject=missing[0],
        )


def _resolve_spec(
    metadata: dict[str, Any], model: str | None, creator_flags: dict[str, Any]
) -> AdapterSpec:
    """Return what the run tunes.

    Args:
        metadata: The run's metadata, which is empty if no member has started it.
        model: The model on the command line, or None for an invited member.
        creator_flags: They take effect only in a new run.
    """
    from p2pnode.recipes.tuning.adapter_spec import SPEC_KEY, AdapterSpec

    if model is not None and not metadata:
        return AdapterSpec(model, **creator_flags)
    spec = AdapterSpec.parse(metadata.get(SPEC_KEY))
    if spec is None:
        raise ConfigError(
            "found no run of `p2pnode tune` to join; use the same command and --run as the other "
            "members, and pass --continue if you have finished their run",
            code=ErrorCode.NOT_A_TUNING_SWARM,
        )
    if model is not None and replace(spec, model=model, **creator_flags) != spec:
        raise ConfigError(
            f"this run is tuning {spec.model}; name that model without the creator's flags, or "
            "name a new run with --run",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="--run",
        )
    return spec


def _run(
    session: TuningSession,
    screen: Screen,
    offered: Invitation,
    *,
    base_model: str,
    steps: int | None,
    stay: bool,
) -> None:
    """Evaluate, train, rehearse, evaluate again, optionally stay, and print the result."""
    from p2pnode.cli.recipes.progress import ProgressDisplay, reachable_members
    from p2pnode.recipes.tuning.saved_adapter import LOCAL_DIRECTORY, SHARED_DIRECTORY

    swarm = session.swarm
    document: Document = {
        "model": base_model,
        "shared": str(session.out / SHARED_DIRECTORY),
        "local": str(session.out / LOCAL_DIRECTORY),
        "reach": invitation_reach(offered),
        "warning": inviter_warning(offered),
    }
    document["before"] = _evaluate(session, screen, "before")
    with ProgressDisplay(screen, lambda: reachable_members(swarm.status())) as progress:
        if session.private is not None:
            document["privacy"] = train_privately(session, progress)
        else:
            _train(session, progress, steps)
        _rehearse(session, progress, wait_s=STAY_WAIT_S if stay else NO_STAY_WAIT_S)
    ledger = swarm.status().ledger_digest
    document["after"] = _evaluate(session, screen, "after")
    screen.message(_usage(session, base_model))
    latest = document["after"]
    if stay and (final := _stay_until_interrupted(session, screen, latest, ledger)) is not latest:
        document["final"] = latest = final
    document["shortfall"] = describe_shortfall(latest, session.out)
    sent = swarm.status().bytes_sent
    screen.answer(
        document
        | {
            "steps": session.regular_steps,
            "rehearsal_steps": swarm.rehearsal_steps,
            "bytes_sent": sent,
        },
        message=(
            f"{session.regular_steps:,} steps and {swarm.rehearsal_steps:,} of rehearsal, "
            f"{size(sent)} sent"
        ),
    )
    if document["shortfall"]:
        screen.message(document["shortfall"])


def _train(session: TuningSession, progress: ProgressDisplay, steps: int | None) -> None:
    from p2pnode.cli.recipes.progress import Bound

    stopping = session.stopping
    bound = Bound.LOWER if steps is None else Bound.EXACT

    def show_step() -> None:
        note = "" if stopping.loss is None else f"held-out loss {stopping.loss:.3f}"
        total = session.regular_steps + stopping.steps_left_min if steps is None else steps
        progress.update(
            "training", steps=session.regular_steps, total=total, bound=bound, note=note
        )

    if steps is None and not stopping.has_converged:
        progress.message("training until the held-out loss stops improving")
    if steps and session.regular_steps >= steps:
        progress.message(
            f"warning: this run has already taken {steps:,} steps; to train on new examples, "
            "raise or omit --steps"
        )
    session.train(steps, show_step)
    if steps is None:
        progress.message(
            f"the held-out loss has stopped improving after {session.regular_steps:,} steps; "
            "pass --continue and --steps to train longer"
        )


def _rehearse(
    session: TuningSession, progress: ProgressDisplay, *, wait_s: float
) -> RehearsalResult:
    def show_step() -> None:
        progress.update(
            "rehearsing",
            steps=session.swarm.rehearsal_steps,
            note="the shared adapter is worse than yours on your examples",
        )

    return session.rehearse(show_step, wait_s=wait_s)


def _evaluate(session: TuningSession, screen: Screen, title: str) -> dict[str, Any]:
    screen.message("evaluating on the held-out examples")
    results = session.evaluate()
    if not screen.as_json:
        screen.text(describe_evaluation(title, results, columns=screen.console().width))
    return results


def _usage(session: TuningSession, base_model: str) -> str:
    from p2pnode.recipes.tuning.base_model import system_prompt

    prompt = system_prompt(session.tokenizer)
    system = f", `SYSTEM {' '.join(prompt.split())}`" if prompt else ""
    dtype = str(next(session.swarm.model.parameters()).dtype).removeprefix("torch.")
    return USAGE.format(out=session.out, model=base_model, dtype=dtype, system=system)


def _stay_until_interrupted(
    session: TuningSession, screen: Screen, results: dict[str, Any], ledger: str | None
) -> dict[str, Any]:
    """Rehearse when necessary until Ctrl-C, and return the evaluation of the final adapters.

    People close the terminal once it is safe to quit, so a changed adapter is evaluated first.

    Args:
        session: The session, whose training has ended.
        screen: Where to print.
        results: The latest evaluation.
        ledger: The digest of the ledger that `results` describe.
    """
    screen.message(
        "staying for members who train later, whose updates go into shared/; press Ctrl-C to stop"
    )
    with suppress(KeyboardInterrupt):
        while True:
            shortfall = describe_shortfall(results, session.out)
            settled = _wait_for_new_adapter(session, screen, ledger, shortfall)
            results = _evaluate(session, screen, "now")
            ledger = settled
    if session.swarm.status().ledger_digest == ledger:
        return results
    session.save_shared()
    return _evaluate(session, screen, "at the end")


def _wait_for_new_adapter(
    session: TuningSession, screen: Screen, ledger: str | None, shortfall: str
) -> str | None:
    """Advise about quitting until all work has ended on another ledger. Return its digest."""
    from p2pnode.cli.recipes.progress import ProgressDisplay, quitting_advice, reachable_members

    swarm = session.swarm
    shown = ""
    with ProgressDisplay(screen, lambda: reachable_members(swarm.status())) as progress:
        while True:
            is_complete = _rehearse(session, progress, wait_s=POLL_INTERVAL_S).is_complete
            status = swarm.status()
            if is_complete and status.ledger_digest != ledger:
                return status.ledger_digest
            progress.update("finished")
            advice = quitting_advice(status, is_complete=is_complete)
            if advice and advice != shown:
                shown = advice
                progress.message(advice)
                if is_complete and shortfall:
                    progress.message(shortfall)
            swarm.idle(POLL_INTERVAL_S)
