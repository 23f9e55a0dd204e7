"""Find or create the files of a node's current run."""

from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pnode.node.startup.run_entry import derived_run_id
from p2pnode.storage.runs import RunState, create_run, read_runs, save_run
from p2pnode.storage.store import Store


def run_directory(data_dir: Path) -> Path:
    """Return the directory of the run that the node in `data_dir` has entered last."""
    return read_runs(data_dir)[-1].directory


def ensure_run(data_dir: Path) -> Path:
    """Like `run_directory`, but begin the unnamed run of an open swarm if there is no run."""
    if not read_runs(data_dir):
        run = create_run(data_dir, name="", run_id=derived_run_id(""), swarm_id=b"")
        save_run(replace(run, state=RunState.ALONE))
    return run_directory(data_dir)


def open_store(data_dir: Path) -> Store:
    """Open a data directory with the checkpoints and the ledger of its current run."""
    store = Store(data_dir)
    with ExitStack() as on_failure:
        on_failure.callback(store.close)
        store.open_run(ensure_run(data_dir))
        on_failure.pop_all()
    return store


def add_run(data_dir: Path, name: str, **fields: Any) -> Path:
    """Record another run as the latest, with these fields of `Run`, and return its directory."""
    run = create_run(data_dir, name=name, run_id=derived_run_id(name), swarm_id=b"")
    save_run(replace(run, state=RunState.ALONE, order=len(read_runs(data_dir)), **fields))
    return run.directory
