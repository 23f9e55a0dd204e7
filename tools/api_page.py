"""The public Python API, and its reference page in plain Markdown.

`SECTIONS` defines what is public. `python -m tools.reference_pages` writes the page from
the signatures and the Google-style docstrings, so that it can be read without building the site.
"""

import ast
import inspect
import pkgutil
import re
import textwrap
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from dataclasses import Field, dataclass, fields, is_dataclass
from enum import Enum
from typing import Any

from p2pnode import AlertCode, Config, NodeStatus
from tests.project.house_rules import ROOT

LINE_LENGTH = 100
_SECTION = re.compile(r"(?m)^(Args|Attributes|Returns|Yields|Raises|Warns|Note|Example):\n")
_ITEM = re.compile(r"^([\w*., ]+): (.*(?:\n .*)*)", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Entry:
    """A public name below `p2pnode`.

    Attributes:
        name: Its dotted path.
        is_constructed: True for a class whose constructor is public.
        members: A class's public methods and properties. By default, all without an underscore.
    """

    name: str
    is_constructed: bool = False
    members: tuple[str, ...] | None = None

    @property
    def path(self) -> str:
        return f"p2pnode.{self.name}"

    @property
    def needs_extra(self) -> bool:
        """True if it can't be imported everywhere. `LoopCallback` has the callbacks' interface."""
        return self.name.endswith(".SwarmCallback")

    def member_names(self, cls: type) -> list[str]:
        if self.members is not None:
            return list(self.members)
        return [name for name in vars(cls) if not name.startswith("_")]


NODE_MEMBERS = (
    *("start", "stop", "peer_id", "addresses", "admission", "join", "pause"),
    *("add_sample", "predict", "weights", "weights_version", "weight_updates"),
    *("export", "checkpoint", "status", "report", "reports"),
)
STABLE_STATUS = (
    *("name", "peer_id", "swarm", "run", "mode", "state", "paused", "steps", "train_loss"),
    *("metric", "test_metric", "test_loss", "evaluation", "peers", "merges"),
    *("bytes_sent", "bytes_received", "alerts"),
)
SECTIONS = {
    "Training loops": [
        *map(Entry, ("join", "Swarm", "Epoch", "Outcome", "OutcomeReason", "Contribution"))
    ],
    "Runs": [*map(Entry, ("list_runs", "Run", "RunKind", "RunEnd", "RunState"))],
    "Callbacks": [
        Entry("integrations.transformers.SwarmCallback"),
        Entry("integrations.lightning.SwarmCallback"),
        Entry("integrations.callback.LoopCallback", is_constructed=True),
    ],
    "Metadata and statistics": [
        *map(Entry, ("swarm_metadata", "shared_statistics")),
        *map(Entry, ("SharedStatistics", "SwarmStatistics", "MemberStatistics")),
    ],
    "Evaluation": [*map(Entry, ("SwarmEvaluation", "MemberEvaluation", "PooledEvaluation"))],
    "Tasks": [
        Entry("Task", is_constructed=True),
        Entry("Shard", is_constructed=True),
        Entry("Metric", is_constructed=True),
        Entry("BalancedCrossEntropy", is_constructed=True, members=("__call__",)),
        Entry("Private", is_constructed=True),
        Entry("SubspaceAdapter", is_constructed=True, members=()),
        Entry("ScalarsConfig", is_constructed=True, members=()),
    ],
    "Embedded nodes": [
        Entry("BackgroundNode", is_constructed=True),
        Entry("Node", is_constructed=True, members=NODE_MEMBERS),
        Entry("Config", members=()),
        Entry("SampleBuffer", is_constructed=True),
        Entry("Weights"),
        Entry("AccessAdmin", members=("invite", "ban")),
        Entry("NodeReport"),
    ],
    "Status": [
        Entry("NodeStatus", members=()),
        *map(Entry, ("NodeState", "Activity", "Alert", "Severity", "AlertCode")),
    ],
    "Prediction": [*map(Entry, ("predict_table", "TablePredictions"))],
    "Simulations": [
        *map(Entry, ("simulate", "SimulationResult", "huggingface_task")),
        *map(Entry, ("SynchronousRound", "FaultPlan", "AttackerView")),
    ],
    "Errors": [
        Entry("P2PNodeError", is_constructed=True),
        *map(Entry, ("ConfigError", "NotRunning", "DiskError", "TrainerError", "ControlError")),
        Entry("ErrorCode"),
    ],
}
ENTRIES = [entry for entries in SECTIONS.values() for entry in entries]
# `help` needs complete docstrings. On the page, these notes replace what another entry describes.
NOT_RUNNING = re.compile(
    r"The (node is not running(, or stops meanwhile)?|node has stopped"
    r"|swarm is closed, or its node has stopped)\."
)
NOT_RUNNING_NOTE = "Calls that need the node raise `NotRunning` unless it is running."
CLASS_NOTES = {
    "Swarm": NOT_RUNNING_NOTE,
    "Node": NOT_RUNNING_NOTE,
    "BackgroundNode": "A method raises `TimeoutError` after its `timeout_s`, if you pass one.",
    "AlertCode": "[Alerts](troubleshooting.md) lists the codes: `no-peers` is `NO_PEERS`.",
}
# Methods of `BackgroundNode` whose summary refers to the method of `Node`.
WRAPPERS = ("BackgroundNode.add_sample", "BackgroundNode.predict", "BackgroundNode.weights")
# Entries whose example is also in a guide.
GUIDES = {
    "Swarm.epoch": "training-loops.md#validate-and-save-the-shared-model",
    "Swarm.shared": "training-loops.md#validate-and-save-the-shared-model",
    "Swarm.mean": "runs.md#make-one-decision-for-all",
    "Swarm.report_evaluation": "monitoring.md#evaluate-the-model-across-sites",
    "swarm_metadata": "models.md#share-preprocessing",
    "shared_statistics": "models.md#share-preprocessing",
    "Task": "daemon.md#write-a-task",
    "SampleBuffer": "embedding.md#start-the-node",
    "simulate": "simulations.md#from-python",
    "SynchronousRound": "simulations.md#synchronous-methods",
}
_NODE_ARGUMENTS = ("swarm", "continue_finished", "invitation", "data_dir", "config")
ARGUMENTS_OF_JOIN = {
    "swarm_metadata": (*_NODE_ARGUMENTS, "run"),
    "shared_statistics": _NODE_ARGUMENTS,
    "integrations.callback.LoopCallback": (
        *_NODE_ARGUMENTS,
        *("run", "min_members", "patience_s", "metadata", "share", "timeout_s"),
    ),
}


def public_fields(cls: Any) -> list[Field[Any]]:
    """Return the fields of a dataclass that users may rely on."""
    if cls is NodeStatus:
        specs = {spec.name: spec for spec in fields(cls)}
        return [specs[name] for name in STABLE_STATUS]
    internal = re.findall(r"(\w+): Internal\.", cls.__doc__)
    return [spec for spec in fields(cls) if spec.init and spec.name not in internal]


def api_blocks() -> dict[str, str]:
    """Return the Markdown of the whole API, as a single block."""
    index = [
        f"- **{title}:** {', '.join(map(_link, entries))}" for title, entries in SECTIONS.items()
    ]
    parts = ["\n".join(index)]
    for title, entries in SECTIONS.items():
        parts.append(f"## {title}")
        for entry in entries:
            parts += [f"### {entry.name}", *_describe_entry(entry)]
    return {"api": "\n\n".join(filter(None, parts))}


def _link(entry: Entry) -> str:
    anchor = entry.name.replace(".", "").lower()
    return f"[`{entry.name.removeprefix('integrations.')}`](#{anchor})"


def _describe_entry(entry: Entry) -> Iterator[str]:
    if entry.needs_extra:
        module, _, name = entry.path.rpartition(".")
        tree = ast.parse((ROOT / f"{module.replace('.', '/')}.py").read_text("utf-8"))
        [node] = (node for node in tree.body if getattr(node, "name", None) == name)
        assert isinstance(node, ast.ClassDef)
        yield from _markdown(entry.name, ast.get_docstring(node) or "")
        return
    value = pkgutil.resolve_name(entry.path)
    docstring = inspect.getdoc(value) or ""
    if not inspect.isclass(value):
        yield _signature(entry.name, value)
        yield from _markdown(entry.name, docstring)
        return
    if entry.is_constructed:
        yield _signature(value.__name__, value)
    attributes = _attributes(value, with_types=not entry.is_constructed)
    summary, *details = _markdown(entry.name, docstring, attributes=attributes)
    yield from (summary, CLASS_NOTES.get(entry.name, ""), *details)
    for name in entry.member_names(value):
        member = getattr(value, name, None)
        if inspect.isfunction(member) or isinstance(member, property):
            yield f"#### {value.__name__}.{name}".replace("__", r"\_\_")
            if inspect.isfunction(member):
                yield _signature(name, member)
            summary, *details = _markdown(f"{entry.name}.{name}", inspect.getdoc(member) or "")
            yield summary
            if f"{entry.name}.{name}" not in WRAPPERS:
                yield from details


class _Verbatim(str):
    """Text that `inspect.Signature` prints without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def written_signature(function: Any) -> inspect.Signature:
    """Return a signature whose annotations are the text in the source."""
    return inspect.signature(function, annotation_format=Format.STRING)


def written_type(cls: type, name: str) -> str:
    """Return the annotation of a field as it is written, in `cls` or in one of its bases."""
    annotations = (get_annotations(each, format=Format.STRING) for each in cls.__mro__)
    return next(each[name] for each in annotations if name in each)


def _signature(name: str, function: Any) -> str:
    signature = written_signature(function)
    parameters = [
        item.replace(
            annotation=item.empty if item.annotation is item.empty else _Verbatim(item.annotation),
            default=_Verbatim("...") if " at 0x" in repr(item.default) else item.default,
        )
        for item in signature.parameters.values()
        if item.name != "self"
    ]
    texts = [str(item) for item in parameters]
    kinds = [item.kind for item in parameters]
    if inspect.Parameter.KEYWORD_ONLY in kinds and inspect.Parameter.VAR_POSITIONAL not in kinds:
        texts.insert(kinds.index(inspect.Parameter.KEYWORD_ONLY), "*")
    is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
    start = f"{'async ' if is_async else ''}{name}("
    end = ")" if inspect.isclass(function) else f") -> {signature.return_annotation}"
    code = f"{start}{', '.join(texts)}{end}"
    if len(code) > LINE_LENGTH:
        code = "\n".join([start, *(f"    {text}," for text in texts), end])
    return f"```text\n{code}\n```"


def _attributes(cls: type, *, with_types: bool) -> dict[str, str] | None:
    """Describe each field or enum member by its docstring entry or else its trailing comment."""
    if cls in (Config, AlertCode):  # Settings and alerts have their own pages.
        return {}
    if issubclass(cls, Enum):
        labels = {name: f"`{name}`" for name in cls.__members__}
    elif is_dataclass(cls):
        labels = {
            spec.name: f"`{spec.name}` (`{written_type(cls, spec.name)}`)"
            if with_types
            else f"`{spec.name}`"
            for spec in public_fields(cls)
        }
    else:
        return None
    texts: dict[str, str] = {}
    for base in reversed(cls.__mro__):
        if base.__module__.startswith("p2pnode."):
            source = inspect.getsource(base)
            texts |= dict(re.findall(r"(?m)^    (\w+)\b.*  # (?!type:|noqa)(.*)", source))
            sections = _sections(inspect.cleandoc(base.__doc__ or ""))[1]
            texts |= _items(sections.get("Attributes", ""))
    return {label: texts.get(name, "") for name, label in labels.items()}


def _sections(docstring: str) -> tuple[str, dict[str, str]]:
    """Return a docstring's leading text, and the body of each section by its title."""
    text, *rest = _SECTION.split(docstring)
    bodies = (textwrap.dedent(body).strip() for body in rest[1::2])
    return text.strip(), dict(zip(rest[::2], bodies, strict=True))


def _items(body: str) -> dict[str, str]:
    return {name: " ".join(text.split()) for name, text in _ITEM.findall(body)}


def _markdown(name: str, docstring: str, attributes: dict[str, str] | None = None) -> Iterator[str]:
    """Convert a docstring. `attributes`, if given, replaces its section of that name."""
    text, sections = _sections(docstring)
    yield text
    if attributes is not None:
        sections.pop("Attributes", None)
        yield _bullets(attributes)
    for title, body in sections.items():
        if title in ("Returns", "Yields"):
            yield f"**{title}:** {' '.join(body.split())}"
        elif title == "Example" and name in GUIDES:
            yield f"See [the example](../how-to/{GUIDES[name]})."
        elif title in ("Example", "Note"):
            yield body
        else:
            as_in_join = ARGUMENTS_OF_JOIN.get(name, ()) if title == "Args" else ()
            yield _list_section(title, body, as_in_join)


def _list_section(title: str, body: str, as_in_join: tuple[str, ...]) -> str:
    items = {
        f"`{name}`": text
        for name, text in _items(body).items()
        if name not in as_in_join and not NOT_RUNNING.fullmatch(text)
    }
    if as_in_join:
        items[", ".join(f"`{name}`" for name in as_in_join)] = "As in [`join`](#join)."
    if len(items) == 1:
        return f"**{title}:** {_bullets(items).removeprefix('- ')}"
    return f"**{title}:**\n\n{_bullets(items)}" if items else ""


def _bullets(items: dict[str, str]) -> str:
    return "\n".join(f"- {label}: {text}".removesuffix(": ") for label, text in items.items())
