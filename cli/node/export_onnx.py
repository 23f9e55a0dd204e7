"""Find the task of a node, running or not, and convert its exported model to ONNX."""

import os
import sys
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from dataclasses import dataclass
from pathlib import Path

from p2pnode.config.config import CUSTOM_LOOP, DEFAULT_SWARM, DEFAULT_TASK
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.access import key_file
from p2pnode.node.startup.trainer_setup import init_seed
from p2pnode.packages import check_packages
from p2pnode.paths import exists
from p2pnode.storage.directory import LAST_START_FILE
from p2pnode.storage.last_start import read_last_start
from p2pnode.tasks.onnx_export import Signature, write_onnx
from p2pnode.tasks.restoring import restore_task
from p2pnode.tasks.task import Shard

TASK_HINT = "pass a task function that builds the same model, with --task path.py:function"


@dataclass(frozen=True, slots=True, kw_only=True)
class OnnxConverter:
    """Builds a node's model as its last start did."""

    task: str
    shard: Shard
    seed: int

    @classmethod
    def of(cls, data_dir: Path, task: str | None) -> OnnxConverter:
        """Return the converter for a data directory. `task` overrides that of the last start.

        Raises:
            ConfigError: A package is missing, or the task is unknown.
        """
        check_packages("onnx", "onnxscript", extra="onnx")
        last = {}
        with suppress(tomllib.TOMLDecodeError):
            last = tomllib.loads("\n".join(read_last_start(data_dir)))
        if not (task or exists(data_dir / LAST_START_FILE)):
            raise ConfigError(
                f"an ONNX export needs the model's code, but {data_dir} names no task",
                TASK_HINT,
                code=ErrorCode.TASK_NOT_FOUND,
                subject="--task",
            )
        task = task or last.get("task", DEFAULT_TASK)
        if task == CUSTOM_LOOP:
            raise ConfigError(
                "an ONNX export needs the model's code, but a script has built this model",
                "call torch.onnx.export in that script, after the run",
                TASK_HINT,
                code=ErrorCode.TASK_NOT_FOUND,
                subject="--task",
            )
        shard = Shard(
            index=last.get("shard_index", 0),
            count=last.get("shard_count", 1),
            seed=last.get("shard_seed", 0),
            alpha=last.get("alpha") or None,
        )
        keyring = key_file.load(data_dir)
        swarm = keyring.swarm if keyring else last.get("swarm", DEFAULT_SWARM)
        return cls(task=task, shard=shard, seed=init_seed(swarm))

    def convert(self, weights: Path, path: Path, *, run_directory: Path) -> Signature:
        """Write the model with the safetensors file `weights` to `path`; see `write_onnx`."""
        with redirect_stdout(sys.stderr):  # Keep the task's own output out of the result.
            task = restore_task(
                self.task, self.shard, seed=self.seed, directory=run_directory, export=weights
            )
            return write_onnx(task, path)


@contextmanager
def temporary_weights(path: Path) -> Iterator[Path]:
    """Yield a path beside `path`, where the node can write too, and delete that file afterward."""
    weights = path.with_name(f".{path.name}.{os.getpid()}.safetensors")
    try:
        yield weights
    finally:
        with suppress(OSError):
            weights.unlink()
