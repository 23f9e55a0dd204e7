"""A training process that needs no torch and learns nothing, for tests of the code around it.

Its model is one tensor that changes with each step and merge. It uses the real `service` module,
but starts in a tenth of the time. `TrainerSettings.task` may name a file that defines `SCHEMA` and
the functions `begin()` and `step()`, which are called at the start and at each step.
"""

import os
import runpy
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, DiskError, ErrorCode
from p2pnode.ipc.messages import (
    CheckpointResult,
    EvaluateModel,
    Evaluation,
    Ready,
    SaveModel,
    Start,
    WriteCheckpoint,
)
from p2pnode.ipc.service import Answer, Connection, serve
from p2pnode.protocols.api.jobs import Merge, Merged, ModelTrained, Request, TrainModel
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.protocols.wire.messages import SCHEMA_BYTES
from p2pnode.storage.checkpoints import FORM_METADATA
from p2pnode.storage.safetensors import Entry, read_header, write_tensors
from p2pnode.user_code.task_names import split_task_spec

SIZE = 64


def blob_of(model: bytes) -> tuple[Digest, int, tuple[bytes, ...]]:
    """Return the model as peers receive it."""
    tree = Tree.of(model)
    return tree.digest, SIZE, tree.levels[0]


def _steps(step: Callable[[], None], count: int, connection: Connection) -> int:
    """Take the requested steps, or fewer if interrupted. Return the number taken."""
    done = 0
    while done < count and not (done and connection.interrupt.is_set()):
        step()
        connection.heartbeat.beat()
        done += 1
    return done


def begin(start: Start, connection: Connection) -> Answer:
    """Create the model and its request handler."""
    task = start.settings.task
    task_globals: dict[str, Any] = {}
    file = task.partition(":")[0]
    if file.endswith(".py"):
        task_globals = runpy.run_path(file)
    else:
        split_task_spec(task)  # the training process is responsible for reporting a typo
    task_globals.get("begin", lambda: None)()
    step: Callable[[], None] = task_globals.get("step", lambda: None)
    schema = task_globals.get("SCHEMA", bytes(SCHEMA_BYTES))
    model = bytes(SIZE)
    steps = 0
    if start.last is not None:
        model = start.last[0].read_bytes()
        steps = start.last[1]
    elif start.settings.resume is not None:
        model = start.settings.resume.read_bytes()[-SIZE:]
        steps = int(read_header(start.settings.resume).metadata["steps"])

    def hand_over() -> tuple[Digest, int, tuple[bytes, ...]]:
        blob = blob_of(model)
        (start.blobs / blob[0].hex()).write_bytes(model)
        return blob

    def change_to(changed: bytes) -> tuple[tuple[Digest, int, tuple[bytes, ...]], str]:
        """Return the published model, and the reason if it is unchanged (a full disk)."""
        nonlocal model
        before = model
        model = changed
        try:
            return hand_over(), ""
        except OSError as error:
            model = before
            return blob_of(model), f"the model can't be written to {start.blobs}: {error}"

    def write(path: Path, metadata: dict[str, str], prefix: str = "") -> tuple[bytes, int]:
        entry = Entry(f"{prefix}weight", "U8", (SIZE,), lambda: [model])
        return write_tensors(
            path, [entry], {**metadata, "steps": str(steps), "schema": schema.hex()}
        )

    def answer(request: Request[Any]) -> Any:
        nonlocal steps
        match request:
            case Start():
                digest, size, leaves = hand_over()
                return Ready(
                    schema_digest=schema,
                    size=size,
                    size_max=size,
                    parameters=SIZE,
                    samples=1,
                    batch_size=1,
                    device="none",
                    digest=digest,
                    leaves=leaves,
                    steps=steps,
                )
            case TrainModel(count):
                done = _steps(step, count, connection)
                (digest, size, leaves), problem = change_to(
                    sha256(model + os.urandom(8)).digest() * 2
                )
                done = 0 if problem else done
                steps += done
                return ModelTrained(
                    digest,
                    size,
                    done,
                    1.0,
                    leaves=leaves,
                    seconds=0.001 * done,
                    write_error=problem,
                )
            case Merge(inputs=inputs):
                received = b"".join(
                    (start.blobs / item.digest.hex()).read_bytes() for item in inputs
                )
                (digest, size, leaves), problem = change_to(sha256(model + received).digest() * 2)
                used = tuple(item.digest for item in inputs)
                return Merged(
                    digest, size, not problem, used, loss=1.0, leaves=leaves, write_error=problem
                )
            case EvaluateModel():
                return Evaluation(1.0 + model[0] / 256, 0.5, None, 1, 0.0)
            case WriteCheckpoint(path, metadata):
                try:
                    return CheckpointResult(*write(path, metadata | FORM_METADATA, "model."), steps)
                except OSError as error:
                    raise DiskError(
                        f"the checkpoint can't be written to {path.parent}: {error}; make room "
                        "there."
                    ) from None
            case SaveModel(path, metadata):
                try:
                    write(path, metadata)
                except OSError as error:
                    raise ConfigError(
                        f"{path} can't be written ({error}); give a path that can be written",
                        code=ErrorCode.UNWRITABLE_FILE,
                    ) from None
                return None
        raise AssertionError(f"{type(request).__name__} is of another mode")

    return answer


if __name__ == "__main__":
    serve(begin)
