"""One run of `p2pnode tune`: the swarm's base model and adapter, training, and the two results.

Owns the directories `common/` and `mine/`. The creator's choice of model, revision and rank arrives
with the swarm's initial weights. Must never run code or read a pickle of that model: a peer has
named it.
"""

from __future__ import annotations

import asyncio
import json
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import datasets
import torch
from huggingface_hub import try_to_load_from_cache
from peft import LoraConfig, get_peft_model, set_peft_model_state_dict
from safetensors.torch import load_file
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    PrinterCallback,
    ProgressCallback,
    TrainerCallback,
    set_seed,
)
from transformers.utils import logging
from trl import SFTConfig, SFTTrainer

from p2pnode.config.config import Config
from p2pnode.config.invitation import decode
from p2pnode.errors import ConfigError
from p2pnode.loop.learner import StartingPoint
from p2pnode.loop.notices import notify
from p2pnode.loop.swarm import Swarm
from p2pnode.monitoring.client import ask
from p2pnode.monitoring.doctor.invitations import read_targets
from p2pnode.monitoring.doctor.stopped import credentials
from p2pnode.network.access import key_file
from p2pnode.protocols.encoding.tensors import State
from p2pnode.recipes.tuning.examples import Example
from p2pnode.storage.directory import (
    INITIAL_WEIGHTS_FILE,
    SWARM_WEIGHTS_FILE,
    load_seed,
    prepare_directory,
)
from p2pnode.storage.safetensors import read_header

RANK_MAX = 256
LAST_ROUNDS = 4  # of entries after the last step: each carries a quarter of the values
ASK_AGAIN_S = 10.0
LOOK_S = 1.0
LOOKS_MAX = 20
ANSWER_TOKENS = 40
QUESTION_WORDS = 8
PLAIN_CHAT = (
    "{% for m in messages %}{{ m.content }}{{ eos_token if m.role == 'assistant' else '\n"
    "' }}{% endfor %}"
)


@dataclass(frozen=True, slots=True)
class Choice:
    """Choice of the creator.

    `model`: a name on the hub, or a directory. `layers`: names of the adapted ones; None: all
    linear.
    """

    model: str
    revision: str | None = None
    rank: int = 8
    layers: list[str] | None = None


def choice_in(directory: Path) -> Choice | None:
    """Return the choice that a node's initial weights hold; None if it has none yet.

    Raises ConfigError.
    """
    path = next(
        (
            directory / name
            for name in (SWARM_WEIGHTS_FILE, INITIAL_WEIGHTS_FILE)
            if (directory / name).exists()
        ),
        None,
    )
    if path is None:
        return None
    try:
        match json.loads(read_header(path).metadata.get("adapter", "")):
            case {
                "base_model_name_or_path": str(model),
                "revision": str() | None as at,
                "r": int(rank),
                "target_modules": [*names],
            }:
                if 0 < rank <= RANK_MAX and f"{model}{at}".isprintable():
                    return Choice(model, at, rank, [*map(str, names)])
    except (ValueError, RecursionError):
        pass
    raise ConfigError(
        "this swarm doesn't tune a language model; join it as its members do, with `p2pnode run` "
        "or a script"
    )


def fetch_choice(invitation: str, directory: Path) -> Choice:
    """Return the creator's choice; wait for it until the inviting friend answers.

    Raises ConfigError.
    """
    from p2pnode.network.libp2p.diagnostic_dial import DialIdentity
    from p2pnode.network.libp2p.initial_weights import fetch_initial_weights

    if (ring := key_file.load(directory)) and ring.swarm_id != decode(invitation).swarm_id:
        raise ConfigError(f"{directory.parent} belongs to another swarm; give another --out")
    if ring and (known := choice_in(directory)):
        return known
    targets, findings = read_targets([invitation], None)
    if wrong := next((one for one in findings if one.level == "fail"), None):
        raise ConfigError(f"{wrong.text}; {wrong.next}")
    prepare_directory(directory)
    load_seed(directory)
    seed, admission, _ = credentials(directory, Config(data_dir=directory), None, targets)
    (directory / SWARM_WEIGHTS_FILE).unlink(missing_ok=True)  # of another swarm
    while True:
        asyncio.run(
            fetch_initial_weights(
                DialIdentity(seed, b"", admission=admission), targets.addresses, directory
            )
        )
        if (directory / SWARM_WEIGHTS_FILE).exists():
            break
        notify(
            "the friend who invited you doesn't answer yet; `p2pnode doctor INVITATION` says why"
        )
        time.sleep(ASK_AGAIN_S)
    # So the node needn't fetch them again.
    (directory / SWARM_WEIGHTS_FILE).replace(directory / INITIAL_WEIGHTS_FILE)
    choice = choice_in(directory)
    assert choice is not None, "the file has just come"
    return choice


def load(choice: Choice, seed: int) -> tuple[Any, Any]:
    """Return the model with a new adapter, in the best precision of this machine, and its
    tokeniser.

    Raises ConfigError.
    """
    half = torch.cuda.is_available() and (
        torch.bfloat16 if torch.cuda.is_bf16_supported(False) else torch.float16
    )
    warnings.filterwarnings("ignore", "fan_in_fan_out")  # PEFT corrects it by itself
    logging.disable_progress_bar()
    notify(f"loads {choice.model}")
    safe = {"revision": choice.revision, "trust_remote_code": False}
    try:
        base = AutoModelForCausalLM.from_pretrained(
            choice.model, dtype=half or torch.float32, use_safetensors=True, **safe
        )
        tokeniser = AutoTokenizer.from_pretrained(choice.model, **safe)
        set_seed(seed)
        lora = LoraConfig(
            task_type="CAUSAL_LM",
            r=choice.rank,
            lora_alpha=2 * choice.rank,
            target_modules=choice.layers or "all-linear",
        )
        model = get_peft_model(base, lora, revision=choice.revision or _commit_of(choice.model))
    except (OSError, ValueError) as error:
        why = str(error).strip().partition("\n")[0]
        raise ConfigError(
            f"'{choice.model}' can't be tuned ({why}); it must be a language model with safetensors"
        ) from None
    tokeniser.chat_template = tokeniser.chat_template or PLAIN_CHAT
    return model, tokeniser


def _commit_of(model: str) -> str | None:
    """Return the commit of a model that was just loaded, so that later friends get the same; None
    for a directory.
    """
    found = None if Path(model).is_dir() else try_to_load_from_cache(model, "config.json")
    return Path(found).parent.name if isinstance(found, str) else None


def system_prompt(tokeniser: Any) -> str:
    """Return the system prompt that the chat template adds by itself, which Ollama doesn't know;
    empty if there is none.
    """
    with suppress(Exception):  # some templates take no system prompt
        plain, marked = (
            tokeniser.apply_chat_template(
                [*first, {"role": "user", "content": "?"}], tokenize=False
            )
            for first in ([], [{"role": "system", "content": "\0"}])
        )
        before, after = marked.split("\0")
        if plain.startswith(before) and plain.endswith(after):
            return str(plain[len(before) : -len(after)])
    return ""


class Friend(Swarm):
    """Membership of the command, whose user has no `join` to give arguments to."""

    def _report_starting_point(self, point: StartingPoint, initial: State, *, resume: bool) -> None:
        if self.steps:
            notify(
                f"continues from step {self.steps:,} in {self.directory.parent}; another --out "
                "starts again"
            )


class _Steps(TrainerCallback):  # type: ignore[misc]
    def __init__(self, swarm: Swarm, on_step: Callable[[], None]) -> None:
        self._swarm = swarm
        self._on_step = on_step

    def on_step_end(self, *args: object, **others: object) -> None:
        self._swarm.step()
        self._on_step()


class Session:
    """Member of a swarm with its model and examples.

    `out`: the directory of the results. `options`: for trl's `SFTConfig`.
    """

    def __init__(
        self,
        swarm: Swarm,
        tokeniser: Any,
        examples: tuple[list[Example], list[Example]],
        out: Path,
        **options: Any,
    ) -> None:
        self.swarm = swarm
        self.tokeniser = tokeniser
        self._out = out
        self._model: Any = swarm.model
        self._asked = examples[1][0]
        dtype = next(swarm.model.parameters()).dtype
        self._arguments = SFTConfig(
            str(out),
            bf16=dtype == torch.bfloat16,
            fp16=dtype == torch.float16,
            lr_scheduler_type="constant",
            report_to=[],
            save_strategy="no",
            logging_strategy="no",
            prediction_loss_only=True,
            seed=swarm.steps,
            dataloader_pin_memory=False,
            **options,
        )
        datasets.disable_progress_bars()
        train, held_out = map(datasets.Dataset.from_list, examples)
        self._trainer = SFTTrainer(
            swarm.model, self._arguments, None, train, held_out, processing_class=tokeniser
        )
        # Trl drops examples whose answer is cut off.
        kept = self._trainer.train_dataset, self._trainer.eval_dataset
        whole = sum(len(ids) < options["max_length"] for part in kept for ids in part["input_ids"])
        if cut := len(train) + len(held_out) - whole:
            sentence = f"{cut} examples are cut short or left out; raise --max-length"
            if not all(kept):
                raise ConfigError(sentence)
            notify(sentence)
        # They write to stdout, which has the results.
        for printer in (PrinterCallback, ProgressCallback):
            self._trainer.remove_callback(printer)

    def train(self, steps: int, on_step: Callable[[], None]) -> None:
        """Train until this member has made `steps` steps in all runs.

        Save both directories, also after Ctrl-C.
        """
        mine = self._out / "mine"
        if steps > self.swarm.steps:
            self._arguments.max_steps = steps - self.swarm.steps
            self._trainer.add_callback(_Steps(self.swarm, on_step))
            try:
                self._trainer.train()
            finally:
                self._model.save_pretrained(mine)
                self.save_common()
        elif not mine.exists():
            self._model.save_pretrained(mine)

    def catch_up(self) -> None:
        """Wait a moment for the peers, and take what they have learned so far."""
        ask(self.swarm.directory, {"do": "pause"})
        notify(f"looks for friends, for up to {LOOKS_MAX * LOOK_S:.0f} s")
        for _ in range(LOOKS_MAX):
            self.swarm.idle(LOOK_S)
            status = self.swarm.status()
            if status.peers and status.ledger and not status.ledger.missing:
                self.swarm.idle(LOOK_S)
                break
        ask(self.swarm.directory, {"do": "resume"})

    def publish(self) -> None:
        """Publish the rest of what was learned, and then nothing more."""
        last = None
        rounds = -1
        looks = 0
        while rounds < LAST_ROUNDS and looks < LOOKS_MAX:  # no entry comes once all is published
            self.swarm.idle(LOOK_S / 2)
            ledger = self.swarm.status().ledger
            entries = ledger.own_steps if ledger else 0
            last, rounds, looks = (
                entries,
                rounds + (entries != last),
                (looks + 1) * (entries == last),
            )
        ask(self.swarm.directory, {"do": "pause"})

    def save_common(self) -> None:
        """Write `common/`."""
        with self.swarm.merged():
            self._model.save_pretrained(self._out / "common")

    def results(self) -> dict[str, Any]:
        """Return one held-out question, and for base, own and shared model the held-out loss (nats
        a token) and the answer.
        """
        words = self._asked.get("text", "").split()
        found: dict[str, Any] = {
            "question": " ".join(words[:QUESTION_WORDS]) or self._asked["prompt"][-1]["content"]
        }
        for name, shown in (
            ("base", self._model.disable_adapter),
            ("mine", self._mine),
            ("common", self.swarm.merged),
        ):
            with shown() as report:
                loss = self._trainer.predict(self._trainer.eval_dataset).metrics["test_loss"]
                found[name] = {"loss": round(loss, 4), "answer": self._answer(found["question"])}
                if report is not None:
                    report["loss"] = loss
        return found

    @contextmanager
    def _mine(self) -> Iterator[None]:
        """Show the adapter in `mine/`, once there is one."""
        own = self.swarm._swap_in_merged()
        saved = self._out / "mine" / "adapter_model.safetensors"
        self.swarm._restore_local(own)
        try:
            if saved.exists():
                set_peft_model_state_dict(self._model, load_file(saved))
            yield
        finally:
            self.swarm._restore_local(own)

    def _answer(self, question: str) -> str:
        if chat := self._asked.get("prompt"):
            question = self.tokeniser.apply_chat_template(
                chat, add_generation_prompt=True, tokenize=False
            )
        inputs = self.tokeniser(question, add_special_tokens=not chat, return_tensors="pt").to(
            self._model.device
        )
        end = self.tokeniser.eos_token_id
        tokens = self._model.generate(
            **inputs,
            max_new_tokens=ANSWER_TOKENS,
            do_sample=False,
            use_cache=True,
            pad_token_id=end,
        )
        return " ".join(
            self.tokeniser.decode(
                tokens[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True
            ).split()
        )
