"""Fine-tunes a pretrained sentence encoder on movie reviews, with Hugging Face's `Trainer`.

Unlike in the other workloads, each member brings its own data: one machine has the sentences of
one member, and data-parallel training has those of all. transformers is imported on first use,
because it is optional and takes seconds to load.
"""

from __future__ import annotations

import math
import tempfile
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from benchmarks.learning.scaling.baselines import all_reduce_mb
from benchmarks.learning.scaling.data import Review, movie_reviews
from benchmarks.learning.scaling.meeting import Meeting
from benchmarks.learning.scaling.results import Result, Run, Score
from p2pnode.protocols.encoding.tensors import State

NAME = "minilm"
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
SENTENCES = 400  # Per member. The usual steps are two epochs.
STEPS = 100
BATCH_SIZE = 8
RATE = 5e-5  # The default of `Trainer`, which lowers it linearly to zero.
TOKENS_MAX = 24
EVALUATION_BATCH = 100


def baseline(run: Run) -> Result:
    """Train one model on the batches of all members at once, as `baselines.parallel` does."""
    reviews = movie_reviews(run.seed)[0][: run.members * SENTENCES]
    model = _train(reviews, run, scale=run.members)
    return Result(
        score=score(model.state_dict()),
        received_mb=run.steps * all_reduce_mb(model, run.members),
    )


def train_member(run: Run, meeting: Meeting) -> nn.Module:
    """Train as one member of a swarm, and return the model after leaving."""
    from transformers import TrainerCallback

    from p2pnode.integrations.transformers import SwarmCallback

    swarm_callback = SwarmCallback(**meeting.join_arguments())

    class StartTogether(TrainerCallback):
        def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
            assert swarm_callback.swarm is not None
            meeting.wait_for_all(swarm_callback.swarm)

    first = meeting.index * SENTENCES
    reviews = movie_reviews(run.seed)[0][first : first + SENTENCES]
    return _train(reviews, run, callbacks=[swarm_callback, StartTogether()])


@torch.no_grad()
def score(state: State) -> Score:
    """Evaluate a model's state on the held-out sentences."""
    model = _load_model()
    model.load_state_dict(state)
    model.eval()
    inputs = _tokenize(movie_reviews(seed=0)[1])
    labels = inputs.pop("labels")
    batches = torch.arange(len(labels)).split(EVALUATION_BATCH)
    logits = torch.cat(
        [model(**{name: value[rows] for name, value in inputs.items()}).logits for rows in batches]
    )
    accuracy = (logits.argmax(1) == labels).float().mean()
    return Score(float(cross_entropy(logits, labels)), float(accuracy))


def _train(
    reviews: list[Review], run: Run, *, scale: int = 1, callbacks: Sequence[object] = ()
) -> nn.Module:
    """Train with `scale` times the usual batch size."""
    from transformers import Trainer, TrainingArguments

    torch.manual_seed(run.seed)  # The classifier's head is not pretrained.
    model = _load_model()
    with tempfile.TemporaryDirectory() as directory:
        arguments = TrainingArguments(
            directory,
            max_steps=run.steps,
            per_device_train_batch_size=scale * BATCH_SIZE,
            learning_rate=math.sqrt(scale) * RATE,
            seed=run.seed,
            use_cpu=True,
            save_strategy="no",
            logging_strategy="no",
            report_to="none",
            disable_tqdm=True,
        )
        dataset = torch.utils.data.StackDataset(**_tokenize(reviews))
        Trainer(model, arguments, train_dataset=dataset, callbacks=list(callbacks)).train()
    return model


def _load_model() -> nn.Module:
    from transformers import AutoModelForSequenceClassification

    return AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=2)


def _tokenize(reviews: list[Review]) -> State:
    from transformers import AutoTokenizer

    sentences, labels = zip(*reviews, strict=True)
    tokens = AutoTokenizer.from_pretrained(MODEL)(
        list(sentences), padding=True, truncation=True, max_length=TOKENS_MAX, return_tensors="pt"
    )
    return {**tokens, "labels": torch.tensor(labels)}
