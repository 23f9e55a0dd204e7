"""`p2pnode export` writes a model of a node, and `p2pnode rollback` returns its swarm to one."""

import json
import os
import shutil
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.options import AsJson, ConfigFile, DataDir, node_directory
from p2pnode.cli.render import UNKNOWN, Document, Screen, duration, size
from p2pnode.errors import ConfigError, ControlError, ErrorCode, NotRunning, with_hints
from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.notices import printable
from p2pnode.paths import exists, is_file
from p2pnode.storage.directory import ADAPTER_FILE, BUDGET_FILE, RUNS, unusable_directory
from p2pnode.storage.durable import replacing
from p2pnode.storage.last_start import suggest_start
from p2pnode.storage.safetensors import check_seal, checksum_tensors, read_header, rename

if TYPE_CHECKING:
    from p2pnode.storage.runs import Run

EXPORT_TIMEOUT_S = 130.0  # Longer than the daemon's own limit, so that its reason is reported.
CHECKSUM_DIGITS = 12
ONNX_SUFFIX = ".onnx"
ONNX_START = b"\x08"  # The tag of a model's first field, its version.
PEFT_WEIGHTS = "adapter_model.safetensors"
# The adapter's name, which a model's keys contain but PEFT's files do not.
PEFT_ADAPTER_NAME = rb"\.modules_to_save\.\w+|(\.lora_\w+)\.\w+|\.default\b"

SourceRun = Annotated[
    str | None,
    typer.Option(
        "--run",
        metavar="NAME",
        help="The name of the model's run, or of its directory. [default: the latest run]",
    ),
]


def export(
    out: Annotated[
        Path | None,
        typer.Argument(
            metavar="OUT",
            help="A .safetensors or .onnx file to write; for a PEFT adapter, a directory.",
        ),
    ] = None,
    data_dir: DataDir = None,
    config: ConfigFile = None,
    run_name: SourceRun = None,
    lists: Annotated[
        bool, typer.Option("--list", help="List the run's dated models, and write nothing.")
    ] = False,
    dated: Annotated[
        int | None,
        typer.Option("--dated", metavar="NUMBER", help="Export this dated model; see --list."),
    ] = None,
    older: Annotated[
        bool,
        typer.Option("--older", help="If the last checkpoint is damaged, export the one before."),
    ] = False,
    task: Annotated[
        str | None,
        typer.Option(
            "--task",
            metavar="TASK",
            help="For ONNX, the task that builds the model. [default: that of the last start]",
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Export a node's model as safetensors, as ONNX or as a PEFT adapter.

    Writes the model that the node serves, which in sparse and scalars mode is the shared model. If
    the node is not running, that comes from its last checkpoint. ONNX needs the extra `onnx`, and
    calls the task function.
    """
    directory = node_directory(data_dir, config)
    is_private = exists(directory / BUDGET_FILE)
    if lists == (out is not None):
        raise typer.BadParameter("give either OUT or --list")
    if lists and dated is not None:
        raise ConfigError(
            "--dated and --list exclude each other",
            "give only one",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="--dated",
        )
    is_onnx = out is not None and out.suffix == ONNX_SUFFIX
    if task and not is_onnx:
        raise ConfigError(
            f"--task applies only to a file with the suffix {ONNX_SUFFIX}",
            code=ErrorCode.UNUSED_SETTING,
            subject="--task",
        )
    run, is_in_progress = _select_run(directory, run_name)
    if out is None:
        _show_dated_models(run, Screen(as_json))
        return

    def write_weights(path: Path) -> tuple[Document, list[str]]:
        if dated is not None:
            result = _export_saved(partial(_copy_dated, _dated_model(run, dated)), run, path)
        elif is_in_progress:
            result = ask(directory, {"do": "export", "path": str(path)}, EXPORT_TIMEOUT_S)
        else:
            result = _export_saved(partial(_copy_checkpoint, run, accepts_older=older), run, path)
        facts, notes = _describe_export(run, path, shows_steps=older)
        return result | facts, notes

    is_adapter = exists(run.directory / ADAPTER_FILE) and not is_onnx
    path = _output_path(out, is_adapter=is_adapter)
    if is_onnx:
        result, notes = _export_onnx(write_weights, path, directory, run, task=task)
    else:
        result, notes = write_weights(path)
        if is_adapter and path.name == PEFT_WEIGHTS:
            shutil.copyfile(run.directory / ADAPTER_FILE, path.with_name(ADAPTER_FILE))
            rename(path, PEFT_ADAPTER_NAME, rb"\1")
            notes.append(f"wrote {path.parent}; to use it:")
            notes.append(f'  PeftModel.from_pretrained(base, "{path.parent}")')
        else:
            notes += _loading_instructions(path, result["bytes"], read_header(path).metadata)
            if is_adapter:
                notes.append("PEFT reads a directory: give its name, without .safetensors")
    if is_private:
        notes.append(
            f"to train on the same data in a new swarm, first copy {directory / BUDGET_FILE} into "
            "the new data directory; otherwise the privacy budget is spent twice"
        )
    Screen(as_json).answer(result, message="\n".join(notes))


def rollback(
    model: Annotated[
        str,
        typer.Argument(
            metavar="MODEL",
            help="The number of a dated model (see `p2pnode export --list`), or a safetensors file "
            "that any member has exported. With a SubspaceAdapter, only dated models work.",
        ),
    ],
    data_dir: DataDir = None,
    config: ConfigFile = None,
    run_name: SourceRun = None,
    as_json: AsJson = False,
) -> None:
    """Return the whole swarm to an earlier model.

    Replaces the latest run with a new run that starts from MODEL. All daemons follow, and keep the
    old run's models. Only the swarm's creator can do this. Ban a malicious member first, or it
    follows too.
    """
    from p2pnode.cli.node.rollback import order_rollback  # Imports torch.

    directory = node_directory(data_dir, config)
    source, _ = _select_run(directory, run_name)
    path = _dated_model(source, int(model)) if model.isdecimal() else Path(model).expanduser()
    try:
        run = order_rollback(directory, path)
    except OSError as error:
        raise unusable_directory(directory, error) from None
    message = (
        f"the run '{printable(run.label)}' starts from {path}, and the old run's models stay "
        f"under `p2pnode export --run {source.directory.name}`\n"
        "running daemons follow this node, but other programs need a restart"
    )
    result = {"run": run.label, "run_dir": str(run.directory), "model": str(path)}
    Screen(as_json).answer(result, message=message)


def _export_onnx(
    write_weights: Callable[[Path], tuple[Document, list[str]]],
    path: Path,
    directory: Path,
    run: Run,
    *,
    task: str | None,
) -> tuple[Document, list[str]]:
    from p2pnode.cli.node.export_onnx import OnnxConverter, temporary_weights  # Imports torch.

    converter = OnnxConverter.of(directory, task)
    with temporary_weights(path) as weights:
        result, notes = write_weights(weights)
        try:
            signature = converter.convert(weights, path, run_directory=run.directory)
        except OSError as error:
            raise _unwritable(path, error) from None
    result |= {"path": str(path), "bytes": path.stat().st_size, **signature}
    notes.append(f"wrote {path}, {size(result['bytes'])}")
    for side, shapes in signature.items():
        listed = (f"{name} [{', '.join(map(str, shape))}]" for name, shape in shapes.items())
        notes.append(f"  {side}: {', '.join(listed)}")
    return result, notes


def _describe_export(run: Run, path: Path, *, shows_steps: bool) -> tuple[Document, list[str]]:
    """Return which model a safetensors file has and who has trained it, as JSON and as lines."""
    metadata = read_header(path).metadata
    result, description = _describe_model(metadata)
    state = "the finished run" if run.is_finished else "the run"
    if shows_steps and "steps" in metadata:
        description += f", after {int(metadata['steps']):,} steps"
    notes = [f"from {state} '{printable(run.label)}', this is {description}"]
    if members := json.loads(metadata.get("members", "[]")):
        result["members"] = members
        listed = (f"{printable(each['name'])} ({each['steps']:,} steps)" for each in members)
        notes.append(f"trained by {', '.join(listed)}")
    if "aggregated" in metadata:
        result["aggregated"] = True
        notes.append(
            "the members' updates were added up on their way, so the ledger names only the "
            "aggregators, and does not prove who has contributed"
        )
    result["checksum"] = checksum_tensors(path)[:CHECKSUM_DIGITS]
    notes.append(f"checksum of the weights, to compare with other members: {result['checksum']}")
    return {"run": run.label, **result}, notes


def _describe_model(metadata: Mapping[str, str]) -> tuple[Document, str]:
    """Return which model an exported file has and how old that is, as JSON and as a phrase."""
    from p2pnode.storage.exports import SAVED_AT_KEY, SERVED_MODEL_KEY, ServedModel

    kind = metadata.get(SERVED_MODEL_KEY, "")
    served = ServedModel.__members__.get(kind, "the model")
    age_s = 0.0
    when = "now"
    if SAVED_AT_KEY in metadata:
        age_s = max(0.0, time.time() - float(metadata[SAVED_AT_KEY]))
        when = f"{duration(age_s)} ago"
    return {"model": kind.lower(), "age_s": round(age_s, 3)}, f"{served}, as of {when}"


def _show_dated_models(run: Run, screen: Screen) -> None:
    from p2pnode.storage.dated_models import list_models

    documents = []
    rows = []
    for model in list_models(run.directory):
        saved_at = datetime.fromtimestamp(int(model.saved_at)).astimezone()
        documents.append(
            {
                "number": model.number,
                "saved_at": saved_at.isoformat(),
                "test_loss": float(model.test_loss) if model.test_loss else None,
                "bytes": model.size,
                "occasion": model.occasion.name.lower(),
            }
        )
        loss = model.test_loss or UNKNOWN
        rows.append((str(model.number), str(saved_at), loss, size(model.size), model.occasion))
    if rows and not screen.as_json:
        screen.show_table(("number", "saved", "test loss", "size", "occasion"), rows)
    else:
        message = f"the run '{printable(run.label)}' has no dated models yet"
        screen.answer({"run": run.label, "models": documents}, message=message)


def _dated_model(run: Run, number: int) -> Path:
    """Return the file of a dated model, after verifying it."""
    from p2pnode.storage.dated_models import model_path

    path = model_path(run.directory, number)
    if not exists(path):
        raise ConfigError(
            f"the run '{printable(run.label)}' has no dated model {number}",
            "see `p2pnode export --list`",
            "choose another run with --run",
            code=ErrorCode.UNKNOWN_NAME,
            subject=str(number),
        )
    try:
        check_seal(path)
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"the dated model {path} is damaged ({error})",
            "choose another from `p2pnode export --list`",
            code=ErrorCode.DAMAGED_FILE,
            subject=str(path),
        ) from None
    return path


def _export_saved(copy: Callable[[Path], None], run: Run, path: Path) -> Document:
    from p2pnode.storage.metadata import has_adapter

    if has_adapter(run.directory):
        from p2pnode.learning.adapter.merging import export_merged  # Imports torch.

        export_merged(copy, run.directory, path)
    else:
        copy(path)
    return {"path": str(path), "bytes": path.stat().st_size}


def _copy_dated(source: Path, path: Path) -> None:
    try:
        with replacing(path) as temporary:
            shutil.copyfile(source, temporary)
    except OSError as error:
        raise _unwritable(path, error) from None


def _unwritable(path: Path, error: OSError) -> ConfigError:
    return ConfigError(
        f"can't write {path} ({error.strerror})",
        "give another path",
        code=ErrorCode.UNWRITABLE_FILE,
        subject=str(path),
    )


def _select_run(directory: Path, name: str | None) -> tuple[Run, bool]:
    """Return the run to export, and whether the node is training it."""
    from p2pnode.storage.runs import find_run, read_run, read_runs  # Too slow for `--help`.

    status = None
    with suppress(NotRunning):
        status = fetch_status(directory, EXPORT_TIMEOUT_S)
    # A run that still waits for partners is not among those that have begun.
    runs = {run.directory.name: run for run in read_runs(directory)}
    current = Path(status.run_dir).name if status else ""  # A container has other paths.
    if current:
        runs.pop(current, None)  # So that it comes last.
        runs[current] = read_run(directory / RUNS / current)
    if run := find_run(list(runs.values()), name) or runs.get(name or ""):
        return run, run.directory.name == current
    if runs:
        labels = dict.fromkeys(printable(run.label) for run in runs.values())
        raise ConfigError(
            f"unknown run '{name}': expected one of {', '.join(labels)}",
            code=ErrorCode.UNKNOWN_NAME,
            subject="--run",
        )
    if status is not None:
        message = with_hints("the node has not entered a run yet", "try again in a moment")
        raise ControlError(message, code=ErrorCode.NODE_NOT_READY)
    raise NotRunning(
        f"no node runs in {directory} and none has saved a model there", *suggest_start(directory)
    )


def _output_path(out: Path, *, is_adapter: bool) -> Path:
    """Return the file to write, after checking that it may be written."""
    from p2pnode.storage.exports import SUFFIX, check_suffix

    path = out.expanduser().absolute()
    # A directory may be named "v1.5", but "m.pt" is meant as a file.
    may_be_directory = path.is_dir() or not path.suffix[1:].isalpha()
    if is_adapter and path.suffix != SUFFIX and may_be_directory:
        with suppress(OSError):  # Reported by the next check.
            path.mkdir(exist_ok=True)
        path /= PEFT_WEIGHTS
    if path.is_dir() or not path.parent.is_dir() or not os.access(path.parent, os.W_OK):
        raise ConfigError(
            f"can't write {path}; expected a file in a writable directory",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(path),
        )
    if path.suffix != ONNX_SUFFIX:
        check_suffix(path)
    if exists(path) and not _is_replaceable(path):
        raise ConfigError(
            f"{path} already exists and is not an earlier export",
            "remove it",
            "give another path",
            code=ErrorCode.ALREADY_EXISTS,
            subject=str(path),
        )
    return path


def _is_replaceable(path: Path) -> bool:
    """Return True for a file in the format that is being exported, or an empty file."""
    try:
        if not (is_file(path) and path.stat().st_size):
            return is_file(path)
        if path.suffix == ONNX_SUFFIX:
            with path.open("rb") as file:
                return file.read(1) == ONNX_START
        read_header(path)
        return True
    except OSError, ValueError:
        return False


def _loading_instructions(path: Path, num_bytes: int, metadata: Mapping[str, str]) -> list[str]:
    from p2pnode.storage.exports import PARTIAL_KEY, WRAPPED_KEY

    imports = ["from safetensors.torch import load_file"]
    weights = f'load_file("{path}")'
    is_partial = PARTIAL_KEY in metadata  # The user's code provides the rest.
    if WRAPPED_KEY in metadata:  # This function finds the layers inside any wrappers.
        imports.append("from torch.distributed.checkpoint import state_dict")
        options = f"state_dict.StateDictOptions(strict={not is_partial})"
        load = f"state_dict.set_model_state_dict(model, {weights}, options={options})"
    else:
        load = f"model.load_state_dict({weights}{', strict=False' if is_partial else ''})"
    # Without `strict`, a file with other names would load nothing, and report nothing.
    calls = [f"result = {load}", "assert not result.unexpected_keys"] if is_partial else [load]
    lines = (f"  {line}" for line in (*imports, *calls))
    return [f"wrote {path}, {size(num_bytes)}; to use it:", *lines]


def _copy_checkpoint(run: Run, path: Path, *, accepts_older: bool) -> None:
    # These import numpy, which other commands don't need.
    from p2pnode.storage import checkpoints
    from p2pnode.storage.runs import last_checkpoint

    directory = run.directory
    try:
        checkpoint = checkpoints.find_newest_intact(directory) if accepts_older else None
        checkpoints.export(directory, checkpoint or last_checkpoint(run), path, keeps_adapter=True)
    except FileNotFoundError:
        raise NotRunning(
            f"no model was saved in {directory}", "resume that run", "choose another with --run"
        ) from None
    except (checkpoints.DamagedCheckpointError, ValueError) as error:
        hints = ["export the model at another member", "see `p2pnode export --list`"]
        if intact := checkpoints.find_newest_intact(directory):
            hints.insert(1, f"pass --older for the checkpoint from step {intact.steps:,}")
        if not run.is_finished:
            hints.insert(0, "resume the run, which recovers the model from what is intact")
        raise ConfigError(
            f"the last model of the run '{printable(run.label)}' is damaged or missing: {error}",
            *hints,
            code=ErrorCode.DAMAGED_FILE,
            subject=str(directory),
        ) from None
    except OSError as error:
        raise _unwritable(path, error) from None
