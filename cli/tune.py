"""`p2pnode tune`: friends fine-tune a language model together, each on texts that stay at home.

Owns the flags and the lines for people. The work is in `p2pnode.recipes.tuning`.
"""

from __future__ import annotations

import math
import re
import shlex
import time
from contextlib import suppress
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pnode.cli.argv import read_invitations
from p2pnode.cli.node_options import Name, Sets, assignments
from p2pnode.cli.options import AsJson
from p2pnode.cli.render import Document, Screen, counted, size
from p2pnode.config.invitation import decode, is_invitation
from p2pnode.errors import ConfigError
from p2pnode.recipes.tuning.examples import read_examples

if TYPE_CHECKING:
    from p2pnode.recipes.tuning.session import Choice, Session

EPOCHS = 3
# between two lines of progress; between two looks whether the shared model has changed
SAY_S = 30.0
SAVE_S = 5.0
USE = """\
wrote {out}/common (what all have learned) and {out}/mine (as your own last step left it). To use one:
  transformers  PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained("{model}", dtype="{dtype}"), "{out}/common")
  llama.cpp     in its source directory: python convert_hf_to_gguf.py DIRECTORY_OF_THE_BASE_MODEL --outfile BASE.gguf
                python convert_lora_to_gguf.py {out}/common --outfile adapter.gguf && llama-cli -m BASE.gguf --lora adapter.gguf
  Ollama        a Modelfile with the lines `FROM BASE.gguf`, `ADAPTER adapter.gguf`{system}; then `ollama create tuned`"""


def tune(
    source: Annotated[
        str,
        typer.Argument(
            metavar="MODEL|INVITATION",
            help="A model's name on Hugging Face or its directory; or a friend's line.",
        ),
    ],
    data: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", help=".txt, or .jsonl with text, prompt and completion, or messages."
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
        typer.Option(min=0, help=f"Steps in all runs together. [default: {EPOCHS} passes]"),
    ] = None,
    batch_size: Annotated[int, typer.Option(min=1, help="Examples in one step.")] = 4,
    learning_rate: Annotated[float, typer.Option(min=0.0, help="Of AdamW.")] = 5e-4,
    max_length: Annotated[int, typer.Option(min=8, help="Tokens of an example that count.")] = 1024,
    revision: Annotated[
        str | None, typer.Option(help="The creator's: commit of the model. [default: the newest]")
    ] = None,
    rank: Annotated[
        int | None,
        typer.Option(min=1, max=256, help="The creator's: rank of the adapter. [default: 8]"),
    ] = None,
    layers: Annotated[
        str | None,
        typer.Option(
            help="The creator's: layers to adapt, as q_proj,v_proj. [default: all linear]"
        ),
    ] = None,
    seed: Annotated[
        int, typer.Option(min=0, help="The creator's: seed of the adapter's initial weights.")
    ] = 0,
    stay: Annotated[
        bool, typer.Option(help="Stay in the swarm after the last step, until Ctrl-C.")
    ] = True,
    name: Name = None,
    sets: Sets = None,
    as_json: AsJson = False,
) -> None:
    """Fine-tune a language model with friends, each on texts that stay at home.

    The first friend names a model, and gets a line for the others. All train one LoRA adapter. A
    second run continues.
    """
    if missing := [
        package for package in ("trl", "peft", "datasets") if find_spec(package) is None
    ]:
        raise ConfigError(f"tuning needs {', '.join(missing)}; run: pip install 'p2pnode[tune]'")
    examples = read_examples(data)
    screen = Screen(as_json)
    out = (out or Path(f"{data.stem}-tuned")).expanduser()
    invitation = (
        read_invitations([source])[0] if is_invitation(source) or source.startswith("@") else None
    )
    config = {**assignments(sets), "mode": "sparse", **({"name": name} if name else {})}
    from p2pnode.recipes.tuning.session import Friend, Session, load

    given = {"revision": revision, "rank": rank, "layers": layers and sorted(layers.split(","))}
    directory = out.absolute() / "node"
    title = decode(invitation).swarm if invitation else "default"
    try:
        choice = _choice(
            source, invitation, directory, {key: value for key, value in given.items() if value}
        )
        model, tokeniser = load(choice, seed)
        swarm = Friend(
            model,
            title,
            samples=len(examples[0]),
            invitation=invitation,
            directory=directory,
            config=config,
        )
    except ConfigError as error:
        raise ConfigError(
            re.sub(r"(?<=another )(with )?--data-dir", r"\1--out", str(error))
        ) from None
    try:
        line = f"p2pnode tune {swarm.invite()} {shlex.quote('theirs' + data.suffix)}"
        (screen.message if as_json else screen.text)(f"friends join with:\n{line}")
        sizes = {
            "per_device_train_batch_size": batch_size,
            "per_device_eval_batch_size": batch_size,
            "max_length": max_length,
        }
        session = Session(swarm, tokeniser, examples, out, learning_rate=learning_rate, **sizes)
        if invitation is not None or swarm.steps:
            session.catch_up()
        document = {"model": choice.model, "common": str(out / "common"), "mine": str(out / "mine")}
        steps = EPOCHS * math.ceil(len(examples[0]) / batch_size) if steps is None else steps
        _train(session, steps, document, screen, stay=stay)
    finally:
        swarm.close()


def _choice(source: str, invitation: str | None, directory: Path, given: dict[str, Any]) -> Choice:
    """Return what this swarm tunes.

    `given`: the creator's flags, which hold only when the swarm is created.
    """
    from p2pnode.recipes.tuning.session import Choice, choice_in, fetch_choice

    if invitation is not None and given:
        raise ConfigError(f"the creator has chosen the {next(iter(given))}; leave that flag out")
    kept = choice_in(directory) if invitation is None else fetch_choice(invitation, directory)
    if kept is None:
        return Choice(source, **given)
    if invitation is None and replace(kept, model=source, **given) != kept:
        raise ConfigError(
            f"{directory.parent} is tuning {kept.model}; name it without the creator's flags, or "
            "give another --out"
        )
    return kept


def _train(session: Session, steps: int, document: Document, screen: Screen, *, stay: bool) -> None:
    """Train between two tests, stay if wanted, and print the answer."""
    from p2pnode.recipes.tuning.session import system_prompt

    swarm = session.swarm
    said = time.monotonic()

    def progress() -> None:
        nonlocal said
        if time.monotonic() > said + SAY_S:
            said = time.monotonic()
            screen.message(
                f"step {swarm.steps} of {steps}, {counted(swarm.status().peers, 'friend')} "
                "connected"
            )

    def test(when: str) -> None:
        screen.message("tests the base model and both adapters")
        found = document[when] = session.results()
        if not screen.as_json:
            rows = (
                f"  {one:<7}{found[one]['loss']:6.3f}  {found[one]['answer']}"
                for one in ("base", "mine", "common")
            )
            screen.text(
                "\n".join(
                    [f"{when}: held-out loss, and the answer to {found['question'][:200]!r}", *rows]
                )
            )

    test("before")
    session.train(steps, progress)
    session.publish()
    merges = tested = swarm.status().merges
    session.save_common()
    test("after")
    system = system_prompt(session.tokeniser)
    dtype = str(next(swarm.model.parameters()).dtype).removeprefix("torch.")
    system = system and f", `SYSTEM {' '.join(system.split())}`"
    screen.message(
        USE.format(
            out=Path(document["common"]).parent, model=document["model"], dtype=dtype, system=system
        )
    )
    if stay:
        with suppress(KeyboardInterrupt):
            screen.message(
                "staying for friends who train later; what they learn goes into common/. Ctrl-C "
                "ends this"
            )
            while True:
                swarm.idle(SAVE_S)
                if merges != (merges := swarm.status().merges):
                    session.save_common()
        if swarm.status().merges != tested:
            session.save_common()
            test("at the end")
    sent = swarm.status().bytes_sent
    screen.answer(
        document | {"steps": swarm.steps, "bytes_sent": sent},
        message=f"{swarm.steps} steps, {size(sent)} sent",
    )
