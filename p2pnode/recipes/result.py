"""The directory that `p2pnode train` writes and `p2pnode predict` reads."""

import json
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from hashlib import sha256
from pathlib import Path

from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import nn

from p2pnode.errors import ConfigError, ErrorCode, first_line
from p2pnode.formats import VERSION_KEY, NewerVersionError
from p2pnode.paths import exists
from p2pnode.recipes.blend import Blend
from p2pnode.recipes.description import ModelName, TableDescription, escape_markdown
from p2pnode.recipes.manifest import read_manifest, write_manifest
from p2pnode.recipes.previous import keep_previous
from p2pnode.storage.durable import write_atomically

WEIGHTS_FILE = "model.safetensors"
BLEND_FILE = "local.safetensors"
PREPROCESSING_FILE = "preprocessing.json"
ONNX_FILE = "model.onnx"
CARD_FILE = "README.md"
# The manifest's key for the SHA-256 of each file that `predict` reads.
_DIGEST_KEYS = {
    WEIGHTS_FILE: "weights_sha256",
    BLEND_FILE: "blend_sha256",
    PREPROCESSING_FILE: "preprocessing_sha256",
}


@dataclass(frozen=True, slots=True)
class EvaluationRow:
    """One row of a model card's evaluation.

    Attributes:
        name: Whose data, and which model, such as "zurich" or "all members".
        count: The number of validation examples.
        metrics: The values by name.
    """

    name: str
    count: int
    metrics: Mapping[str, float]


@dataclass(frozen=True, slots=True)
class ModelCard:
    """How a model was trained.

    Attributes:
        members: The members' names.
        steps: The number of this member's training steps.
        scores: The evaluation of the model.
        digest: Identifies the swarm's shared model.
    """

    members: Sequence[str]
    steps: int
    scores: Sequence[EvaluationRow]
    digest: str


def read_card(directory: Path) -> ModelCard | None:
    """Return the card that `write_result` saved, or None if it is missing or damaged."""
    try:
        details = read_manifest(directory)
        scores = [
            EvaluationRow(
                str(score["name"]),
                int(score["count"]),
                {name: float(value) for name, value in dict(score["metrics"]).items()},
            )
            for score in details["scores"]
        ]
        members = list(map(str, details["members"]))
        return ModelCard(members, int(details["steps"]), scores, str(details["digest"]))
    except NewerVersionError:
        raise
    except ConfigError, KeyError, TypeError, ValueError:
        return None


def write_result(
    out: Path,
    description: TableDescription,
    model: nn.Module,
    card: ModelCard,
    blend: Blend | None = None,
) -> None:
    """Write the weights, the preprocessing, the ONNX model, the model card and the manifest.

    Each file is replaced atomically, and the manifest comes last. An earlier model is kept.
    `blend` is the model with which this member predicts, unless that is `model`.

    Raises:
        ConfigError: `out` can't be written.
    """
    weights = _encode(model)
    files = {
        PREPROCESSING_FILE: f"{json.dumps(description.to_json(), indent=2)}\n".encode(),
        WEIGHTS_FILE: weights,
        ONNX_FILE: description.export_onnx(model),
    }
    if blend is not None:
        files[BLEND_FILE] = _encode(blend)
    details = json.loads(json.dumps(asdict(card)), parse_constant=lambda _: None)
    details["blend"] = {} if blend is None else blend.shares()
    details |= {
        key: _digest(name, files[name]) for name, key in _DIGEST_KEYS.items() if name in files
    }
    weights_digest = details[_DIGEST_KEYS[WEIGHTS_FILE]]
    files[CARD_FILE] = _format_card(description, card, weights_digest, blend).encode()
    read_card(out)  # It refuses to replace the model of a newer p2pnode.
    saved = out / WEIGHTS_FILE
    try:
        drops_blend = blend is None and exists(out / BLEND_FILE)
        if exists(saved) and (drops_blend or saved.read_bytes() != weights):
            keep_previous(out, {*files, BLEND_FILE})
        out.mkdir(parents=True, exist_ok=True)
        (out / BLEND_FILE).unlink(missing_ok=True)  # It must not outlive its preprocessing.
        for name, content in files.items():
            write_atomically(out / name, content)
        write_manifest(out, details)
    except OSError as error:
        raise ConfigError(
            f"cannot write the model to {out}: {error.strerror}",
            "free some space",
            "use another --out",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(out),
        ) from None


def read_result(directory: Path, *, shared: bool = False) -> tuple[TableDescription, nn.Module]:
    """Return the description and the model, in evaluation mode, that `write_result` saved.

    The model is the member's blend if there is one, unless `shared` is set.

    Raises:
        ConfigError: A file is missing or damaged.
    """
    details = read_manifest(directory)
    parts = () if shared else details.get("blend", ())
    name = BLEND_FILE if parts else WEIGHTS_FILE
    try:
        preprocessing = json.loads(_read_verified(directory / PREPROCESSING_FILE, details))
        description = TableDescription.parse(preprocessing)
        weights = load(_read_verified(directory / name, details))
        model = _build_blend(description, parts) if parts else description.build_model()
    except (OSError, TypeError, ValueError, RecursionError, SafetensorError) as error:
        raise _no_model(directory, first_line(error)) from None
    try:
        model.load_state_dict(weights)
    except RuntimeError, zlib.error:
        raise _no_model(directory, f"{name} doesn't fit {PREPROCESSING_FILE}") from None
    return description, model.eval()


def _read_verified(path: Path, details: Mapping[str, object]) -> bytes:
    """Return a file's content. Raises `OSError`, or `ValueError` if it is damaged."""
    content = path.read_bytes()
    key = _DIGEST_KEYS[path.name]
    is_recorded = key in details or VERSION_KEY in details  # The first version has only one digest.
    if is_recorded and details.get(key) != _digest(path.name, content):
        raise ValueError(f"{path.name} is damaged: its SHA-256 differs from that in the manifest")
    return content


def _digest(name: str, content: bytes) -> str:
    if name == PREPROCESSING_FILE:  # Git or an editor may change its line ends.
        content = json.dumps(json.loads(content), sort_keys=True).encode()
    return sha256(content).hexdigest()


def _build_blend(description: TableDescription, names: Iterable[str]) -> Blend:
    rivals = description.build_rivals()
    parts = {name: rivals.get(name) or description.build_model() for name in map(ModelName, names)}
    return Blend(description, parts)


def _encode(model: nn.Module) -> bytes:
    return save({name: value.cpu().contiguous() for name, value in model.state_dict().items()})


def _no_model(directory: Path, reason: str) -> ConfigError:
    return ConfigError(
        f"{directory} has no usable model ({reason})",
        "restore it, for example from another member or from its directory `previous`",
        "run `p2pnode train` again",
        code=ErrorCode.UNREADABLE_FILE,
        subject=str(directory),
    )


def _format_card(
    description: TableDescription, card: ModelCard, weights_digest: str, blend: Blend | None
) -> str:
    metrics = list(dict.fromkeys(name for score in card.scores for name in score.metrics))
    rows = [["data", "examples", *metrics], ["---"] * (2 + len(metrics))]
    for score in card.scores:
        values = [f"{score.metrics[name]:.4g}" if name in score.metrics else "" for name in metrics]
        rows.append([score.name, f"{score.count:,}", *values])
    evaluation = [
        "## Evaluation",
        "",
        "Each member reported its own figures, on validation examples that it did not train on.",
        "",
        *(f"| {' | '.join(map(escape_markdown, row))} |" for row in rows),
        "",
    ]
    lines = [
        "# Model card",
        "",
        "This model was trained with `p2pnode train`. Use it with `p2pnode predict`, or run",
        f"`{ONNX_FILE}`, which includes the preprocessing, in onnxruntime.",
        "",
        "## Training",
        "",
        f"- Members: {', '.join(map(escape_markdown, card.members))}",
        f"- Steps of this member: {card.steps:,}",
        f"- Digest of the shared model: `{card.digest}`",
        f"- SHA-256 of `{WEIGHTS_FILE}`: `{weights_digest}`",
        "",
        *(evaluation if card.scores else ()),
        "## Model",
        "",
        description.to_markdown(),
    ]
    if blend is not None:
        lines += [
            "",
            "## Local blend",
            "",
            f"`p2pnode predict` uses `{BLEND_FILE}`: {blend.describe()}.",
            "It reveals more about this member's data than the model above, which `--shared` and",
            f"`{ONNX_FILE}` use.",
        ]
    return "\n".join(lines) + "\n"
