"""Settings of a node, and nothing else: one frozen dataclass whose fields are the keys.

Owns the keys, their defaults and their checks; `loading.py` reads them. Never guesses: a wrong type
or a value out of range is a `ConfigError` of one sentence. Bounds that users don't set are in
`p2pnode.protocols.wire.limits`.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, TypeVar, get_type_hints

from p2pnode.config import invitation
from p2pnode.config.hours import Hours
from p2pnode.config.privacy import EXAMPLE, SAMPLES_MIN, Private, parse_private
from p2pnode.config.rates import Rates, patience_s
from p2pnode.config.swarm_mode import AUTO, DEFAULT_MODE, MODELS_MODE, SPARSE_AUTHORS_MAX, SwarmMode
from p2pnode.config.units import format_size, parse_rate, parse_size
from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding import ENCODINGS
from p2pnode.protocols.merging import RULES
from p2pnode.protocols.modes import LEARNING_MODES, Mode, modes_using
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.protocols.wire.limits import EDGE, LAPTOP, Limits
from p2pnode.protocols.wire.merkle import CHUNK_BYTES

T = TypeVar("T")

CYCLE_S = 0.5
# Longest value of a text key; also the longest multiaddr that peers accept.
TEXT_CHARACTERS_MAX = 256
LIST_ITEMS_MAX = 64  # longest list; people don't type more bootstraps
# Bytes a day: one idle link alone takes 7 MB of probes and shuffles (measured: 77 bytes/s).
DATA_CAP_MIN = 10_000_000
MERGE_RULES = tuple(RULES)
PRESETS: dict[str, Limits] = {"laptop": LAPTOP, "edge": EDGE}


DEFAULT_SWARM = "default"
DEFAULT_MERGE = "Adaptive"
DEFAULT_TRAINER = "torch"
_UNSET = Path()


def _key(
    default: T,
    doc: str,
    *,
    low: float | None = None,
    high: float = 1e6,
    choices: tuple[str, ...] = (),
    empty: bool = True,
    shown: bool = True,
) -> T:
    """Return a field with its text for people, and the values it may have. `shown`: in a repr."""
    meta = {"doc": doc, "low": low, "high": high, "choices": choices, "empty": empty}
    return field(default=default, repr=shown, metadata=meta)


def key_of(name: str) -> str:
    """Return the key of a field as people write it: with the mode's name before it, if only one
    mode uses it.
    """
    users = modes_using(name)
    return f"{users[0]}.{name}" if len(users) == 1 else name


def default_data_dir(environ: Mapping[str, str] = os.environ) -> Path:
    """Return `$XDG_DATA_HOME/p2pnode`, else `~/.local/share/p2pnode` (XDG base directory
    specification).

    Raises ConfigError where there is no home directory: in a container, for a user without a name.
    """
    base = environ.get("XDG_DATA_HOME", "")
    if base.startswith("/"):
        return Path(base) / "p2pnode"
    try:
        return Path(environ.get("HOME") or "~").expanduser() / ".local/share/p2pnode"
    except RuntimeError:
        raise ConfigError(
            "there is no home directory to keep the node's data in; name a directory with "
            "--data-dir"
        ) from None


def command(verb: str, directory: Path) -> str:
    """Return `p2pnode VERB` as typed for the node in `directory`, in backquotes, with --data-dir
    unless that is the default.
    """
    with suppress(ConfigError):
        if directory == default_data_dir():
            return f"`p2pnode {verb}`"
    return f"`p2pnode {verb} --data-dir {shlex.quote(str(directory))}`"


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """Settings of one node.

    Raises ConfigError when a value is wrong. Keys of the TOML file have the same names.
    """

    swarm: str = _key(
        DEFAULT_SWARM,
        "Name of the swarm, unless an invitation says it. Seeds the models' common start.",
        empty=False,
    )
    name: str = _key("", "What people call this node. Empty: the end of its peer id.")
    data_dir: Path = _key(
        _UNSET,
        "Directory of identity, state, model and control socket. Empty: p2pnode under "
        "$XDG_DATA_HOME.",
    )
    task: str = _key(
        "digits",
        "What to train: digits, fashion-mnist, mnist, sentiment, or yours: module:function, "
        "path.py:function.",
        empty=False,
    )
    listen: tuple[str, ...] = _key(
        ("/ip4/0.0.0.0/tcp/0",),
        "Multiaddrs to listen on; /ip4/127.0.0.1/tcp/0 keeps other machines out. Port 0: a free "
        "one, kept over restarts. The default includes IPv6 on a machine without a route for IPv4.",
        empty=False,
    )
    announce: tuple[str, ...] = _key(
        (), "Multiaddrs to tell others instead of those we listen on (behind a forwarded port)."
    )
    join: tuple[str, ...] = _key(
        (),
        "Invitations (`p2pnode invite`) or multiaddrs of members. One that answers is enough. "
        "@FILE reads one from a file.",
        shown=False,
    )
    open: bool = _key(
        False,
        "Admit every node that knows the swarm's name and trains the same model, without an "
        "invitation.",
    )
    mdns: bool = _key(
        True, "Find nodes of this swarm in the local network by multicast DNS, and be found."
    )
    relay: bool = _key(
        False,
        "Help all nodes to connect, within limits: relay, directory, and dial-backs that tell a "
        "node if it can be reached.",
    )
    upnp: bool = _key(
        True,
        "Ask the router to forward a port to this node (UPnP), unless it listens on loopback only.",
    )
    via: tuple[str, ...] = _key(
        (),
        "Multiaddrs, each with /p2p/<id>, of public relays (`relay = true`) through which "
        "far members find each other.",
    )
    max_upload: str = _key(
        "", "Most that is sent in a second, such as 200 kB, all peers together. Empty: no limit."
    )
    max_download: str = _key(
        "",
        "Most that is received in a second, such as 1.5 MB, all peers together. Empty: no limit.",
    )
    data_cap: str = _key(
        "",
        "Most that is sent and received in a day (UTC), such as 2 GB. Models stop near its end, "
        "all at it. Empty: none.",
    )
    active: str = _key(
        "",
        "Hours in which the node learns and exchanges, in local time: 08:00-18:00, or 22:00-06:00 "
        "over midnight. At other times it rests. Empty: the whole day.",
    )
    mode: str = _key(
        AUTO,
        "What nodes exchange: models; sparse (updates of one shared model, a small part of the "
        "bytes); scalars (a byte for each projected gradient, for the thinnest links); or modest "
        "(models, in rounds in which a few members train and the others rest). auto: as the "
        "invitation says. A new swarm gets a mode that uses all keys that are set: sparse if "
        "possible, and models if it is open, or if encoding, merge or trainer is set. `renew` "
        f"changes from sparse to modest beyond {SPARSE_AUTHORS_MAX} members, where "
        "that takes fewer bytes.",
        choices=(AUTO, *LEARNING_MODES),
    )
    trainers: int = _key(
        10, "Number of members that train in a round; one of them aggregates.", low=2, high=64
    )
    byzantine_max: int = _key(
        0,
        "Number of byzantine members that the swarm tolerates; invitations contain it. 2 suits "
        "swarms of six or more members; 0 trusts all members, which suits a few that know each "
        "other.",
        low=0,
        high=99,
    )
    batch_entries: int = _key(
        256,
        "Gradients that are signed and sent together. The signature's 64 bytes are shared by them.",
        low=1,
        high=1024,
    )
    batch_wait_s: float = _key(
        5.0, "Seconds that a gradient waits for others to be sent with. Guess.", low=0, high=3_600
    )
    merge: str = _key(
        DEFAULT_MERGE,
        f"Merge rule: {', '.join(MERGE_RULES)} (a plain weighted mean is FedAvg).",
        choices=MERGE_RULES,
    )
    encoding: str = _key(
        AUTO,
        f"How models travel, the same on all nodes: {', '.join(ENCODINGS)}. bf16 halves the "
        "bytes, int8 quarters them, int4 takes a seventh; training stays as precise. auto: int8.",
        choices=(AUTO, *ENCODINGS),
    )
    local_steps: int = _key(
        0,
        "Optimizer steps from one offer to peers to the next, fewer while the model is young; 0: "
        "20, and up to 80 for models above 8 MiB, which would else mostly be exchanged. With "
        "scalars, gradients measured in a row; 0: 20.",
        low=0,
    )
    fan_out: int = _key(2, "Peers that each new model is offered to. Guess.", low=1, high=32)
    merge_inputs_max: int = _key(4, "Models of peers in one merge. Guess.", low=1, high=64)
    cycle_s: float = _key(
        CYCLE_S,
        "Least seconds from one round of training and exchange to the next; more saves traffic. "
        "At the default, sparse updates don't wait while the test loss falls and all members keep "
        "up. Guess.",
        low=0,
        high=86_400,
    )
    merge_tolerance: float = _key(
        1.5,
        "How bad a merge may be on local data: 1.5 lets it undo half of what was learned since "
        "the start.",
        low=0,
    )
    merge_momentum: float = _key(
        0.4,
        "How far local steps begin beyond a merged model, as a part of the way from the one "
        "before; 0: at it. Less in rounds of more than 5 steps.",
        low=0,
        high=0.95,
    )
    shard_index: int = _key(0, "Which part of the data is this node's, from 0.", low=0)
    shard_count: int = _key(1, "How many parts the data is cut into.", low=1)
    shard_seed: int = _key(
        0,
        "Seed of the cut; the same for all nodes, so that parts don't overlap.",
        low=0,
        high=2**63 - 1,
    )
    alpha: float = _key(
        0.0,
        "Built-in tasks: Dirichlet concentration of labels; 0.3 is far from IID. 0: even parts.",
        low=0,
    )
    trainer: str = _key(
        DEFAULT_TRAINER,
        "Program that trains: torch, or one of your own (CONTRIBUTING.md).",
        empty=False,
    )
    device: str = _key(
        "auto", "Torch device of the training process: auto, cpu, cuda.", empty=False
    )
    threads: int = _key(
        0,
        "CPU threads of the training process. 0: half of those this machine has.",
        low=0,
        high=1024,
    )
    evaluate_alone: bool = _key(
        False, "Also train a copy without exchange, to show what peers are worth. Doubles the work."
    )
    evaluate_every_s: float = _key(
        10.0,
        "Seconds between two tests of the model; without evaluate_alone they take at most 3 % of "
        "the time.",
        low=0.1,
        high=86_400,
    )
    checkpoint_every_s: float = _key(
        0.0,
        "Seconds between two checkpoints of all that was learned. 0: by their size, a minute to "
        "an hour. A clean stop makes one.",
        low=0,
        high=86_400,
    )
    checkpoint_every_steps: int = _key(
        0,
        "Also make a checkpoint after so many local steps (gradients, with scalars). 0: by time "
        "only.",
        low=0,
        high=1e9,
    )
    metrics: tuple[str, ...] = _key(
        (),
        "Where measurements go beside the history in the data directory: prometheus (serves them "
        "on 127.0.0.1:9464), tensorboard, wandb, mlflow, trackio. NAME:TARGET chooses the place, "
        "such as prometheus:HOST:PORT.",
    )
    share_status: bool = _key(
        True,
        "Tell all members this node's name, age, test metric and links, and hear theirs: `p2pnode "
        "status --swarm`.",
    )
    private: Private | None = _key(
        None,
        f"Privacy budget for each sample, such as {EXAMPLE}; also delta, clip, batch_size, "
        "lr_factor. Empty: the task's.",
    )
    samples_min: int = _key(
        SAMPLES_MIN,
        "A node with fewer training samples warns before it sends updates.",
        low=0,
        high=1e9,
    )
    limits: str = _key(
        "laptop", "Preset of all bounds: laptop, or edge for a small board.", choices=tuple(PRESETS)
    )
    log_level: str = _key(
        "info",
        "Least level of the daemon's log lines.",
        choices=("debug", "info", "warning", "error"),
    )

    def __post_init__(self) -> None:
        hints = get_type_hints(Config)
        # Not `==`: Path() is also the directory ".".
        if self.data_dir is _UNSET or not str(self.data_dir):
            object.__setattr__(self, "data_dir", default_data_dir())
        for f in fields(self):
            value = _typed(key_of(f.name), hints[f.name], getattr(self, f.name))
            if f.name == "join":
                value = tuple(
                    dict.fromkeys(one for text in value for one in invitation.read_join(text))
                )
            _check(key_of(f.name), value, f.metadata)
            object.__setattr__(self, f.name, value)
        self.check_used(self._chosen)
        if not self._fitting(DEFAULT_MODE):
            raise ConfigError(
                f"no mode uses all of {', '.join(map(key_of, self._chosen))}; leave some out"
            )
        if self.shard_index >= self.shard_count:
            raise ConfigError(
                f"shard_index is {self.shard_index}, but with shard_count {self.shard_count} the "
                f"last part is {self.shard_count - 1}; count parts from 0"
            )
        _ = self.rates, self.data_cap_bytes, self.hours
        for key in ("listen", "announce", "join", "via"):
            for address in getattr(self, key):
                _check_address(key, address)

    @property
    def bounds(self) -> Limits:
        """Limits of the preset, with more patience for chunks if our own rate delays them."""
        preset = PRESETS[self.limits]
        return replace(
            preset,
            chunk_gap_s_max=preset.chunk_gap_s_max + patience_s(self.rates.download, CHUNK_BYTES),
        )

    @property
    def _chosen(self) -> dict[str, tuple[str, ...]]:
        """Keys that a person has set and that not every mode uses, each with the modes that do."""
        return {
            f.name: users
            for f in fields(self)
            if getattr(self, f.name) != f.default and (users := modes_using(f.name))
        }

    def check_used(self, names: Iterable[str]) -> None:
        """Raise ConfigError for a key without effect in the mode.

        `names`: of keys that a person has set.
        """
        for name in names:
            if (users := modes_using(name)) and self.mode not in (AUTO, *users):
                raise ConfigError(
                    f"{key_of(name)} does nothing with mode '{self.mode}'; leave it out, or "
                    f"set mode to {' or '.join(users)}"
                )

    def check_joins(self, swarm: str, mode: str) -> None:
        """Raise ConfigError for a key without effect in a swarm whose members exchange `mode`."""
        if idle := next(
            (key_of(name) for name, users in self._chosen.items() if mode not in users), None
        ):
            raise ConfigError(
                f"the members of swarm '{swarm}' exchange {mode}, for which {idle} does nothing; "
                "leave it out"
            )

    def _fitting(self, first: str) -> list[str]:
        """Return the modes that use all keys that are set, `first` before the others."""
        return [
            one
            for one in dict.fromkeys((first, *LEARNING_MODES))
            if all(one in users for users in self._chosen.values())
        ]

    def swarm_mode(self, creates: str = DEFAULT_MODE) -> SwarmMode:
        """Return what a swarm that this node creates exchanges.

        `creates`: the protocol unless a key needs another.
        """
        if self.mode != AUTO:
            return SwarmMode(self.mode, self.byzantine_max)
        if self.open or self.trainer != DEFAULT_TRAINER:
            creates = MODELS_MODE.mode
        return SwarmMode(self._fitting(creates)[0], self.byzantine_max)

    @property
    def mode_spec(self) -> Mode:
        """Mode that the node learns in."""
        assert self.mode != AUTO, "settled when the node joins its swarm"
        return LEARNING_MODES[self.mode]

    @property
    def rates(self) -> Rates:
        """Most bytes a second, up and down; 0: no limit.

        Raises ConfigError for an invalid or too small rate.
        """
        return Rates(
            *(
                parse_rate(text, key) if text else 0
                for key, text in (
                    ("max_upload", self.max_upload),
                    ("max_download", self.max_download),
                )
            )
        )

    @property
    def hours(self) -> Hours | None:
        """Hours in which the node takes part; None: always.

        Raises ConfigError for invalid hours.
        """
        return Hours.parse(self.active) if self.active else None

    @property
    def data_cap_bytes(self) -> int:
        """Most bytes a day; 0: no limit. Raises ConfigError for an invalid or too small size."""
        size = parse_size(self.data_cap, "data_cap") if self.data_cap else 0
        if 0 < size < DATA_CAP_MIN:
            raise ConfigError(
                f"data_cap is {format_size(size)} a day, less than a member needs; give "
                f"{format_size(DATA_CAP_MIN)} or more"
            )
        return size


def _typed(key: str, kind: Any, value: Any) -> Any:
    """Return `value` as `kind`, from types of TOML or Python (an int for a float, a list for a
    tuple, text for a path).
    """
    match value:
        case _ if key == "private":
            return parse_private(value)
        case bool() if kind is not bool:
            pass
        case str() | os.PathLike() if kind is Path:
            return Path(value).expanduser()
        case list() | tuple() if kind == tuple[str, ...] and all(
            isinstance(item, str) for item in value
        ):
            return tuple(value)
        case int() if kind is float:
            return float(value)
        case _ if kind in (str, int, float, bool) and isinstance(value, kind):
            return value
    wanted = {
        str: "a text",
        int: "a whole number",
        float: "a number",
        bool: "true or false",
        Path: "a path",
    }
    shown = "" if key == "join" else f", not {value!r}"
    raise ConfigError(f"{key} must be {wanted.get(kind, 'a list of texts')}{shown}")


def _check(key: str, value: Any, meta: Mapping[str, Any]) -> None:
    texts = (
        value
        if isinstance(value, tuple)
        else (str(value),)
        if isinstance(value, str | Path)
        else ()
    )
    if not value and not meta["empty"]:
        raise ConfigError(f"{key} is empty; give it a value or leave the key out")
    if len(texts) > LIST_ITEMS_MAX:
        raise ConfigError(f"{key} has {len(texts)} items; at most {LIST_ITEMS_MAX} are allowed")
    for text in texts:
        if key == "join" and (invitation.PREFIX in text or not text.startswith("/")):
            continue  # an invitation, or the rest of one: `_check_address` says more
        unbounded = isinstance(value, Path) or key == "task"
        if not text.isprintable() or (len(text) > TEXT_CHARACTERS_MAX and not unbounded):
            raise ConfigError(
                f"{key} must be printable and have at most {TEXT_CHARACTERS_MAX} characters"
            )
    if meta["choices"] and value not in meta["choices"]:
        raise ConfigError(f"{key} is {value!r}; choose from {', '.join(meta['choices'])}")
    low = meta["low"]
    high = meta["high"]
    if low is not None and not low <= value <= high:  # also catches NaN
        raise ConfigError(f"{key} is {value!r}; it must be from {low:,} to {high:,}")


def _check_address(key: str, address: str) -> None:
    if key == "join" and invitation.is_invitation(address):
        invitation.decode(address)
        return
    if not address:
        raise ConfigError(
            f"{key} has an empty text in it; leave it out, or see whether a variable of your "
            "script is empty"
        )
    if key != "join" and not (address.startswith("/") and address.isascii()):
        raise ConfigError(
            f"{key} has '{address}', which is no multiaddr; one looks like /ip4/192.0.2.7/tcp/4001"
        )
    if key in ("join", "via"):
        check_join(address, key)


def check_join(address: str, key: str = "join") -> None:
    """Raise ConfigError unless `address` is a multiaddr that names the peer to expect there."""
    if invitation.PREFIX in address:  # the rest of an invitation, behind a slash
        raise ConfigError(
            f"{key} has a damaged invitation; paste it again, from {invitation.PREFIX} on"
        )
    # Never quoted: it may be a part of an invitation.
    if not address.startswith("/") or not address.isascii():
        raise ConfigError(
            f"{key} has a text that is neither an invitation, which begins with "
            f"{invitation.PREFIX}, nor a multiaddr such as /ip4/192.0.2.7/tcp/4001/p2p/12D3…; "
            "paste it again, whole"
        )
    _, found, text = address.rpartition("/p2p/")
    if not found:
        raise ConfigError(
            f"{key} address '{address}' names no peer; paste the whole line that the other node "
            "printed"
        )
    try:
        peer_from_text(text)
    except ValueError as error:
        raise ConfigError(
            f"{key} address '{address}' is damaged ({error}); paste the whole line again"
        ) from None


def check_peer(text: str, directory: Path) -> None:
    """Raise ConfigError unless `text` is a peer id.

    `directory`: of the node whose peers are meant.
    """
    try:
        peer_from_text(text)
    except ValueError as error:
        listed = f"{command('peers', directory)} lists the members"
        raise ConfigError(
            f"'{text}' is no member's name and no peer id ({error}); {listed}"
        ) from None
