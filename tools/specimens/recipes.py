"""How each specimen comes about.

A recipe leaves its members' directories in the workshop. For each member, it returns the arguments
of Python that resume it, and the state that its program has last reported.
"""

import csv
import json
import math
import random
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import date, timedelta
from functools import partial
from pathlib import Path

from tools.specimens.workshop import Document, Workshop

type Members = dict[str, Document]

PAIR = ("ann", "bob")  # The first member creates the swarm.
STEPS_MIN = 40
KILL_STEP = 70  # In the fourth of ten epochs.
DEVICE_SAMPLES = 130  # More than the buffer's capacity, so that the ring has wrapped around.
TABLE_ROWS = 300
NEW_ROWS = 12
LOCAL = ("mdns=false", "upnp=false", "listen=/ip4/127.0.0.1/tcp/0")
STATUS_KEYS = ("peer_id", "mode", "steps", "samples", "banned", "privacy", "state_digest")


@dataclass(frozen=True, slots=True)
class Recipe:
    """A kind of specimen, and the first version of the data directory that has it."""

    make: Callable[[Workshop], Members]
    since: int = 1


def _set(*settings: str) -> list[str]:
    return [word for setting in settings for word in ("--set", setting)]


def _daemon_options(name: str, index: int, *, mode: str, task: str) -> list[str]:
    return [
        *("--data-dir", name, "--name", name, "--swarm", "specimen", "--mode", mode),
        *("--task", f"specimen_tasks.py:{task}", "--shard-index", str(index), "--shard-count", "3"),
        *_set(*LOCAL, "threads=1", "evaluate_every_s=1", "checkpoint_every_s=2"),
    ]


def _start_daemons(
    shop: Workshop, names: Sequence[str], *, mode: str, task: str = "plain"
) -> Members:
    """Start a swarm, and wait until each member has trained and has learned from a peer."""
    members: Members = {}
    join: list[str] = []
    for index, name in enumerate(names):
        arguments = ["-m", "p2pnode", "run", *_daemon_options(name, index, mode=mode, task=task)]
        members[name] = {"resume": arguments}
        shop.start(name, *arguments, *join)
        if not join and len(names) > 1:
            shop.status(name)
            join = ["--join", shop.command(name, "invite")["invitation"]]
    for name in names:
        shop.status(name, _has_learned if join else _has_trained)
    return members


def _has_trained(status: Document) -> bool:
    return bool(status["steps"] >= STEPS_MIN)


def _has_learned(status: Document) -> bool:
    if not _has_trained(status):
        return False
    if status["mode"] == "modest":
        return bool(status["peers"] and status["age"])
    return bool(status["ledger"]["authors"] > 1 if status["ledger"] else status["merges"])


def _pause_daemons(shop: Workshop, members: Members) -> None:
    """Pause the daemons, and record their status."""
    for name in members:
        shop.command(name, "pause")
    _record_status(shop, members)


def _record_status(shop: Workshop, members: Members) -> None:
    for name, member in members.items():
        status = shop.status(name)
        member["reported"] = {key: status.get(key) for key in STATUS_KEYS}


def _stop_daemons(shop: Workshop, members: Members) -> Members:
    _pause_daemons(shop, members)
    shop.stop(*members)
    return members


def daemons(
    shop: Workshop, *, mode: str, task: str = "plain", names: Sequence[str] = PAIR
) -> Members:
    """Daemons that were stopped in an open-ended run."""
    return _stop_daemons(shop, _start_daemons(shop, names, mode=mode, task=task))


def daemons_with_ban(shop: Workshop) -> Members:
    """Three daemons, of which the creator has banned the last."""
    members = _start_daemons(shop, (*PAIR, "eve"), mode="sparse")
    shop.command("ann", "peers", "ban", "eve")
    shop.status("bob", lambda status: status["banned"])
    return _stop_daemons(shop, members)


def finished_daemons(shop: Workshop, *, task: str = "plain") -> Members:
    """Daemons whose creator has ended the run with `finish`."""
    members = _start_daemons(shop, PAIR, mode="sparse", task=task)
    _record_status(shop, members)
    shop.command("ann", "finish")
    shop.wait(*PAIR)
    return members


def rolled_back_daemons(shop: Workshop) -> Members:
    """Daemons that have trained on after a rollback to a dated model."""
    members = _start_daemons(shop, PAIR, mode="sparse")
    dated = shop.until(lambda: shop.command("ann", "export", "--list")["models"], "a dated model")
    first_run = Path(shop.status("ann")["run_dir"]).name
    shop.command("ann", "rollback", str(dated[0]["number"]))

    def has_followed(status: Document) -> bool:
        return Path(status["run_dir"]).name not in ("", first_run) and _has_learned(status)

    for name in PAIR:
        shop.status(name, has_followed)
    return _stop_daemons(shop, members)


def config_file(shop: Workshop) -> Members:
    """The directory that `init` writes, before the first start."""
    shop.run("-m", "p2pnode", "init", *_daemon_options("ann", 0, mode="sparse", task="plain"))
    return {"ann": {"resume": ["-m", "p2pnode", "run", "--data-dir", "ann"]}}


def device(shop: Workshop) -> Members:
    """An embedded node with a `SampleBuffer`."""
    arguments = ["specimen_device.py", "ann"]
    output = shop.run(*arguments, "--add", str(DEVICE_SAMPLES), "--steps", str(STEPS_MIN))
    reported = json.loads(output.splitlines()[-1])
    return {"ann": {"resume": arguments, "reported": reported, "samples_added": DEVICE_SAMPLES}}


def _start_scripts(shop: Workshop, names: Sequence[str], variant: str, *once: str) -> Members:
    members: Members = {}
    join: list[str] = []
    for index, name in enumerate(names):
        arguments = ["specimen_script.py", name, f"--index={index}", f"--members={len(names)}"]
        if variant:
            arguments.append(f"--variant={variant}")
        members[name] = {"resume": arguments}
        shop.start(name, *arguments, *once, *join)
        if not join and len(names) > 1:
            join = ["--invitation", shop.printed_invitation(name)]
    return members


def _script_report(shop: Workshop, name: str, stage: str) -> Document:
    path = shop.directory / f"{name}.json"

    def find() -> Document | None:
        report = json.loads(path.read_bytes()) if path.exists() else {}
        return report if report.get("stage") == stage else None

    return shop.until(find, f"the stage '{stage}' of {name}")


def finished_scripts(shop: Workshop, *, variant: str = "", names: Sequence[str] = PAIR) -> Members:
    """Scripts that have completed a planned run."""
    members = _start_scripts(shop, names, variant)
    shop.wait(*names)
    for name, member in members.items():
        member["reported"] = _script_report(shop, name, "closed")
    return members


def killed_scripts(shop: Workshop, *, variant: str = "", names: Sequence[str] = PAIR) -> Members:
    """Scripts that were killed, with their nodes, in the middle of a planned run."""
    members = _start_scripts(shop, names, variant, f"--hold-at={KILL_STEP}")
    for name, member in members.items():
        member["reported"] = _script_report(shop, name, "holding")
    shop.kill_all()
    record_resumed_steps(shop, members)
    return members


def record_resumed_steps(shop: Workshop, members: Members) -> None:
    """Restart copies of killed scripts, and record the step at which each resumes."""
    with shop.copy() as copy:
        join: list[str] = []
        for name, member in members.items():
            (copy.directory / f"{name}.json").unlink(missing_ok=True)
            copy.start(name, *member["resume"], "--hold-at=0", *join)
            if not join and len(members) > 1:
                copy.status(name)
                join = ["--invitation", copy.command(name, "invite")["invitation"]]
        for name, member in members.items():
            member["resumes_at"] = _script_report(copy, name, "holding")["steps"]


def table_model(shop: Workshop, *, label: str, names: Sequence[str], keeps_node: bool) -> Members:
    """The results of `p2pnode train` on numbers, categories, dates and missing values."""
    tables = shop.directory / "expected"
    tables.mkdir()
    _write_table(tables / "new.csv", label, rows=NEW_ROWS, seed=len(names))
    members: Members = {}
    invitation = ""
    for index, name in enumerate(names):
        _write_table(tables / f"{name}.csv", label, rows=TABLE_ROWS, seed=index)
        options = [f"expected/{name}.csv", "--out", name, "--name", name, *_set(*LOCAL)]
        if invitation:
            shop.start(name, "-m", "p2pnode", "train", invitation, *options)
        else:
            options += ["--label", label, "--members", str(len(names))]
            shop.start(name, "-m", "p2pnode", "train", *options)
            invitation = shop.printed_invitation(name) if len(names) > 1 else ""
        members[name] = {"resume": ["-m", "p2pnode", "train", *options], "data_dir": f"{name}/node"}
    shop.wait(*names)
    for name in names[1:]:  # The models are large, and a guest's directory has no other formats.
        shutil.rmtree(shop.directory / name)
        del members[name]
    if not keeps_node:  # It is more than half of the archive.
        shutil.rmtree(shop.directory / members[names[0]]["data_dir"])
        members[names[0]] = {"data_dir": None}
    for name, member in members.items():
        member["model"] = name
        member["rows"] = "expected/new.csv"
        member["predictions"] = f"expected/{name}-predictions.json"
        predictions = shop.run("specimen_predict.py", name, member["rows"])
        (shop.directory / member["predictions"]).write_text(predictions, "utf-8")
    return members


def _write_table(path: Path, label: str, *, rows: int, seed: int) -> None:
    """Write made-up harvests. A threshold in the label gives the trees a part in the blend."""
    rng = random.Random(seed)
    soils = {"clay": -1.0, "loam": 1.0, "sand": 0.0}
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["rain", "area", "soil", "sown", label])
        for row in range(rows):
            rain = rng.gauss(600, 100)
            area = rng.lognormvariate(1, 0.5)
            soil = rng.choice(list(soils))
            day = rng.randrange(730)
            season = math.sin(2 * math.pi * day / 365)
            tons = 5 + 3 * (550 < rain < 650) + soils[soil] + season + rng.gauss(0, 0.3)
            grade = "poor" if tons < 5 else "fair" if tons < 7.5 else "good"
            writer.writerow(
                [
                    f"{rain:.0f}",
                    "" if row % 10 == 3 else f"{area:.2f}",
                    "" if row % 25 == 7 else soil,
                    date(2020, 1, 1) + timedelta(days=day),
                    grade if label == "grade" else f"{tons:.2f}",
                ]
            )


ALONE = PAIR[:1]
RECIPES = {
    "sparse": Recipe(daemons_with_ban),
    "scalars": Recipe(partial(daemons, mode="scalars")),
    "models": Recipe(partial(daemons, mode="models")),
    "modest": Recipe(partial(daemons, mode="modest")),
    "finished": Recipe(finished_daemons),
    "finished-refit": Recipe(partial(finished_daemons, task="timid"), since=5),
    "rollback": Recipe(rolled_back_daemons),
    "private": Recipe(partial(daemons, mode="sparse", task="private", names=ALONE)),
    "adapter": Recipe(partial(daemons, mode="scalars", task="adapted"), since=3),
    "device": Recipe(device),
    "config": Recipe(config_file),
    "script-finished": Recipe(finished_scripts),
    "script-killed": Recipe(killed_scripts),
    "script-private": Recipe(partial(killed_scripts, variant="private", names=ALONE)),
    "script-unshared": Recipe(partial(finished_scripts, variant="unshared", names=ALONE)),
    "script-gradients": Recipe(partial(killed_scripts, variant="gradients"), since=2),
    "table-classification": Recipe(
        partial(table_model, label="grade", names=PAIR, keeps_node=True), since=3
    ),
    "table-regression": Recipe(partial(table_model, label="tons", names=ALONE, keeps_node=False)),
}
