"""A node's settings, as one frozen dataclass whose fields are the config keys.

Every value is validated on construction; a wrong type or range raises a `ConfigError` whose subject
is the key. `loading.py` reads the values from their sources. Limits that users don't set are in
`p2pnode.protocols.wire.limits`.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from itertools import chain
from pathlib import Path
from typing import Any, TypeVar, get_type_hints

from p2pnode.config import invitation
from p2pnode.config.hours import Hours
from p2pnode.config.pasted import ADDRESS_KEYS, find_multiaddrs
from p2pnode.config.privacy import EXAMPLE, SAMPLES_MIN, Private, parse_private
from p2pnode.config.public_network import (
    BOOTSTRAP_PEERS,
    PUBLIC_NETWORK_REVEALS,
    check_bootstrap_address,
)
from p2pnode.config.rates import Rates, patience_s
from p2pnode.config.swarm_mode import AUTO, DEFAULT_MODE, MODELS_MODE, SPARSE_AUTHORS_MAX, SwarmMode
from p2pnode.config.units import format_size, parse_rate, parse_size
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding import ENCODINGS
from p2pnode.protocols.merging import RULES
from p2pnode.protocols.modes import LEARNING_MODES, Mode, modes_using
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.protocols.wire.limits import EDGE, LAPTOP, Limits
from p2pnode.protocols.wire.merkle import CHUNK_BYTES

T = TypeVar("T")

CYCLE_S = 0.5
# Maximum length of a string value, and of a multiaddr that peers accept.
TEXT_CHARACTERS_MAX = 256
LIST_ITEMS_MAX = 64  # More bootstrap addresses than anyone would type.
# Bytes per day. One idle link takes 7 MB for pings and shuffles (measured: 77 bytes/s).
DATA_CAP_MIN = 10_000_000
MERGE_RULES = tuple(RULES)
PRESETS: dict[str, Limits] = {"laptop": LAPTOP, "edge": EDGE}


DEFAULT_SWARM = "default"
DEFAULT_MERGE = "Adaptive"
DEFAULT_TRAINER = "torch"
_UNSET = Path()
_TYPE_NAMES = {
    str: "a string",
    int: "a whole number",
    float: "a number",
    bool: "true or false",
    Path: "a path",
}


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
    """Declare a config field.

    Args:
        default: The default value.
        doc: The description in the config file and in the reference.
        low: The minimum. If None, the value has no range.
        high: The maximum.
        choices: The allowed values, if they are limited.
        empty: Whether the value may be empty.
        shown: Whether the value appears in the `repr`.
    """
    meta = {"doc": doc, "low": low, "high": high, "choices": choices, "empty": empty}
    return field(default=default, repr=shown, metadata=meta)


def config_key(name: str) -> str:
    """Return the config key of a field. It starts with the mode's name if only one mode uses it."""
    modes = modes_using(name)
    return f"{modes[0]}.{name}" if len(modes) == 1 else name


def default_data_dir(environ: Mapping[str, str] = os.environ) -> Path:
    """Return `$XDG_DATA_HOME/p2pnode`, or else `~/.local/share/p2pnode`.

    Raises:
        ConfigError: There is no home directory, as for a nameless user in a container.
    """
    base = environ.get("XDG_DATA_HOME", "")
    if base.startswith("/"):
        return Path(base) / "p2pnode"
    try:
        return Path(environ.get("HOME") or "~").expanduser() / ".local/share/p2pnode"
    except RuntimeError:
        raise ConfigError(
            "there is no home directory to keep the node's data in; name a directory with "
            "--data-dir",
            code=ErrorCode.UNUSABLE_DATA_DIR,
            subject="data_dir",
        ) from None


def command(subcommand: str, directory: Path) -> str:
    """Return a backquoted command line for the node in `directory`, for use in messages."""
    with suppress(ConfigError):
        if directory == default_data_dir():
            return f"`p2pnode {subcommand}`"
    return f"`p2pnode {subcommand} --data-dir {shlex.quote(str(directory))}`"


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """The settings of one node. docs/reference/settings.md describes each key.

    Raises:
        ConfigError: A value is invalid, or has no effect in the chosen mode.

    Example:
        ::

            config = Config(swarm="greenhouse", task="my_task.py:make_task", data_cap="2 GB")
    """

    swarm: str = _key(
        DEFAULT_SWARM,
        "Name of the swarm; an invitation overrides it. It seeds the initial weights.",
        empty=False,
    )
    name: str = _key("", "Display name of this node. Empty: the end of its peer id.")
    data_dir: Path = _key(
        _UNSET,
        "Directory of identity, state, model and control socket. Empty: p2pnode under "
        "$XDG_DATA_HOME.",
    )
    task: str = _key(
        "digits",
        "What to train: digits, fashion-mnist, mnist, or yours: module:function, path.py:function.",
        empty=False,
    )
    listen: tuple[str, ...] = _key(
        ("/ip4/0.0.0.0/tcp/0",),
        "Multiaddrs to listen on; /ip4/127.0.0.1/tcp/0 keeps other machines out. Port 0: a free "
        "one, kept over restarts. The default includes IPv6 on a machine without a route for IPv4.",
        empty=False,
    )
    announce: tuple[str, ...] = _key(
        (), "Multiaddrs to advertise instead of the listen addresses (behind a forwarded port)."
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
        "Act as a public relay, within limits: forward connections, answer lookups, and dial "
        "nodes back to test whether they are reachable.",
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
    public_network: bool = _key(
        False,
        "Find members and punch holes through the public libp2p (IPFS) network, without a relay "
        f"of your own. {PUBLIC_NETWORK_REVEALS}",
    )
    public_bootstrap: tuple[str, ...] = _key(
        (),
        "Multiaddrs, each with /p2p/<id>, of the DHT servers through which `public_network` "
        "enters the network. Empty: the standard IPFS bootstrap peers.",
    )
    max_upload: str = _key(
        "", "Upload limit per second for all peers together, such as 200 kB. Empty: no limit."
    )
    max_download: str = _key(
        "",
        "Download limit per second for all peers together, such as 1.5 MB. Empty: no limit.",
    )
    data_cap: str = _key(
        "",
        "Limit on bytes sent and received per day (UTC), such as 2 GB. Model transfers stop near "
        "the limit, and all traffic stops at it. Empty: no limit.",
    )
    active: str = _key(
        "",
        "Hours in which the node trains and communicates, in local time: 08:00-18:00, or "
        "22:00-06:00 across midnight. Empty: the whole day.",
    )
    mode: str = _key(
        AUTO,
        "What nodes exchange: models; sparse (updates of one shared model, a small part of the "
        "bytes); scalars (a byte for each projected gradient, for the thinnest links); or modest "
        "(models, in rounds in which a few members train and the others are idle). auto: as in the "
        "invitation. A new swarm gets a mode that uses all keys that are set: sparse if "
        "possible, and models if it is open, or if encoding, merge or trainer is set. Beyond "
        f"{SPARSE_AUTHORS_MAX} members, sparse rounds must get longer.",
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
    distill_absent: bool = _key(
        False,
        "While a member is absent, keep the classes that local data lacks, by distilling from the "
        "shared model as it was when that member left. For daemons that train a classifier without "
        "a privacy budget. Slows the learning of other classes, and costs two copies of the model "
        "and a forward pass in each step.",
    )
    batch_entries: int = _key(
        256,
        "Gradients that are signed and sent together. The signature's 64 bytes are shared by them.",
        low=1,
        high=1024,
    )
    batch_wait_s: float = _key(
        5.0,
        "Seconds that a gradient waits for others to be sent with. Not tuned.",
        low=0,
        high=3_600,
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
        "scalars, gradients computed in a row; 0: 20.",
        low=0,
    )
    fan_out: int = _key(2, "Peers that each new model is offered to. Not tuned.", low=1, high=32)
    merge_inputs_max: int = _key(4, "Models of peers in one merge. Not tuned.", low=1, high=64)
    cycle_s: float = _key(
        CYCLE_S,
        "Minimum seconds from one round of training and exchange to the next; more saves traffic. "
        "At the default, sparse updates don't wait while all members keep up and the test loss "
        "falls, or a custom loop trains. Not tuned.",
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
    shard_index: int = _key(0, "Index of this node's shard of the data, from 0.", low=0)
    shard_count: int = _key(1, "Number of shards that the data is split into.", low=1)
    shard_seed: int = _key(
        0,
        "Seed of the split. Use the same on all nodes, so that shards don't overlap.",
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
        "auto",
        "Torch device of the training process, such as cpu, cuda, cuda:1, mps or xpu. auto: the "
        "accelerator if torch finds one, or else the CPU.",
        empty=False,
    )
    threads: int = _key(
        0,
        "CPU threads of the training process. 0: $OMP_NUM_THREADS, or else half of the CPUs that "
        "the machine, container or job may use.",
        low=0,
        high=1024,
    )
    evaluate_alone: bool = _key(
        False,
        "Also train and evaluate a copy without peers, to show what they add. Doubles the work.",
    )
    evaluate_every_s: float = _key(
        10.0,
        "Seconds between evaluations of the model. Without evaluate_alone, they take at most 3 % "
        "of the time.",
        low=0.1,
        high=86_400,
    )
    evaluate_only: bool = _key(
        False,
        "Never train: follow the shared model, and publish its metrics on this node's test data.",
    )
    on_plateau: str = _key(
        AUTO,
        "What a daemon does once the pooled validation loss no longer improves: continue; idle, "
        "together with its peers, until a new member brings data; or stop, unless it still waits "
        "for its first partner. auto: with sparse updates and training data in tensors, idle while "
        "waiting for the first partner, and otherwise continue.",
        choices=(AUTO, "continue", "idle", "stop"),
    )
    patience_steps: int = _key(
        0,
        "Local steps without a 1 % lower validation loss that make a plateau. 0: as many as the "
        "lowest loss took, and at least 1,000.",
        low=0,
        high=1e9,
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
        "Also make a checkpoint after this many local steps (gradients, with scalars). 0: by time "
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
        "Exchange this node's name, age, test metrics, links and whom it ignores with all members, "
        "for `p2pnode status --swarm` and their alerts.",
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
        "Minimum level of the daemon's log lines.",
        choices=("debug", "info", "warning", "error"),
    )

    def __post_init__(self) -> None:
        # Compare by identity, because `Path()` equals the directory ".".
        if self.data_dir is _UNSET or not str(self.data_dir):
            object.__setattr__(self, "data_dir", default_data_dir())
        self._normalize_fields()
        self._check_combinations()
        _ = self.rates, self.data_cap_bytes, self.hours  # Each raises if its setting is invalid.
        for key in ADDRESS_KEYS:
            for address in getattr(self, key):
                _check_address(key, address)
        for address in self.public_bootstrap:
            check_bootstrap_address(address)

    @property
    def bootstrap_peers(self) -> tuple[str, ...]:
        """The entry points of the public network. Empty unless the user has opted in."""
        return (self.public_bootstrap or BOOTSTRAP_PEERS) if self.public_network else ()

    def _normalize_fields(self) -> None:
        hints = get_type_hints(Config)
        for spec in fields(self):
            key = config_key(spec.name)
            value = _coerce(key, hints[spec.name], getattr(self, spec.name))
            if key in ADDRESS_KEYS:
                value = _read_addresses(key, value)
            _check_value(key, value, spec.metadata)
            object.__setattr__(self, spec.name, value)

    def _check_combinations(self) -> None:
        self.check_used(self._mode_specific_fields)
        if not self._compatible_modes(DEFAULT_MODE):
            keys = ", ".join(map(config_key, self._mode_specific_fields))
            raise ConfigError(
                f"no mode uses all of {keys}; leave some out", code=ErrorCode.CONFLICTING_SETTINGS
            )
        if self.public_network and self.open:
            raise ConfigError(
                "public_network and open don't go together, because anyone on the internet who "
                "guesses the swarm's name could find and join it; leave --open out, and invite",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="public_network",
            )
        self._check_stopping()
        if self.shard_index >= self.shard_count:
            raise ConfigError(
                f"shard_index is {self.shard_index}, but with shard_count {self.shard_count} the "
                f"last shard is {self.shard_count - 1}; count shards from 0",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="shard_index",
            )

    def _check_stopping(self) -> None:
        watches_loss = self.on_plateau in ("idle", "stop")
        if self.evaluate_only and watches_loss:
            key, reason = "on_plateau", "evaluate_only"
        elif self.patience_steps and (self.evaluate_only or self.on_plateau == "continue"):
            key = "patience_steps"
            reason = "evaluate_only" if self.evaluate_only else "on_plateau = continue"
        elif not self.share_status and (watches_loss or self.evaluate_only):
            key, reason = "on_plateau" if watches_loss else "evaluate_only", "share_status = false"
        else:
            return
        raise ConfigError(
            f"{key} does not work with {reason}; leave one of them out",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject=key,
        )

    @property
    def bounds(self) -> Limits:
        """The preset's limits, with a longer chunk timeout if the download rate is limited."""
        preset = PRESETS[self.limits]
        return replace(
            preset,
            chunk_gap_s_max=preset.chunk_gap_s_max + patience_s(self.rates.download, CHUNK_BYTES),
        )

    @property
    def _mode_specific_fields(self) -> dict[str, tuple[str, ...]]:
        """The changed fields that only some modes use, each with those modes."""
        changed = (spec.name for spec in fields(self) if getattr(self, spec.name) != spec.default)
        return {name: modes_using(name) for name in changed if modes_using(name)}

    def check_used(self, names: Iterable[str]) -> None:
        """Raise `ConfigError` if one of the named fields has no effect in the chosen mode."""
        for name in names:
            if (modes := modes_using(name)) and self.mode not in (AUTO, *modes):
                raise ConfigError(
                    f"{config_key(name)} does nothing with mode '{self.mode}'; leave it out, or "
                    f"set mode to {' or '.join(modes)}",
                    code=ErrorCode.UNUSED_SETTING,
                    subject=config_key(name),
                )

    def check_joins(self, swarm: str, mode: str) -> None:
        """Raise `ConfigError` if a setting has no effect in `swarm`, which uses `mode`."""
        for name, modes in self._mode_specific_fields.items():
            if mode not in modes:
                raise ConfigError(
                    f"the members of swarm '{swarm}' exchange {mode}, for which {config_key(name)} "
                    "does nothing; leave it out",
                    code=ErrorCode.UNUSED_SETTING,
                    subject=config_key(name),
                )

    def _compatible_modes(self, preferred: str) -> list[str]:
        """Return the modes that use every changed setting, with `preferred` first."""
        required = self._mode_specific_fields.values()
        candidates = dict.fromkeys((preferred, *LEARNING_MODES))
        return [mode for mode in candidates if all(mode in modes for modes in required)]

    def swarm_mode(self, preferred: str = DEFAULT_MODE) -> SwarmMode:
        """Return the mode of a swarm that this node creates.

        Args:
            preferred: The mode to use unless a setting requires another.
        """
        if self.mode != AUTO:
            return SwarmMode(self.mode, self.byzantine_max)
        if self.open or self.trainer != DEFAULT_TRAINER:
            preferred = MODELS_MODE.mode
        return SwarmMode(self._compatible_modes(preferred)[0], self.byzantine_max)

    @property
    def mode_spec(self) -> Mode:
        """The node's learning mode. It is known only once the node is in a swarm."""
        assert self.mode != AUTO, "resolved when the node joins its swarm"
        return LEARNING_MODES[self.mode]

    @property
    def rates(self) -> Rates:
        """The upload and download limits."""
        upload = parse_rate(self.max_upload, "max_upload") if self.max_upload else 0
        download = parse_rate(self.max_download, "max_download") if self.max_download else 0
        return Rates(upload=upload, download=download)

    @property
    def hours(self) -> Hours | None:
        """The hours in which the node is active, or None for the whole day."""
        return Hours.parse(self.active) if self.active else None

    @property
    def data_cap_bytes(self) -> int:
        """The data cap in bytes per day, or 0 if there is none."""
        size = parse_size(self.data_cap, "data_cap") if self.data_cap else 0
        if 0 < size < DATA_CAP_MIN:
            raise ConfigError(
                f"data_cap is {format_size(size)} a day, less than a member needs; give "
                f"{format_size(DATA_CAP_MIN)} or more",
                code=ErrorCode.INVALID_VALUE,
                subject="data_cap",
            )
        return size


def _coerce(key: str, kind: Any, value: Any) -> Any:
    """Convert an int to a float, a list to a tuple or a string to a path, as `kind` requires."""
    match value:
        case _ if key == "private":
            return parse_private(value)
        case bool() if kind is not bool:
            pass  # A bool is an int, but never a valid number.
        case str() | os.PathLike() if kind is Path:
            return Path(value).expanduser()
        case str() if key in ADDRESS_KEYS:
            return (value,)
        case list() | tuple() if kind == tuple[str, ...]:
            if all(isinstance(item, str) for item in value):
                return tuple(value)
        case int() if kind is float:
            return float(value)
        case _ if kind in (str, int, float, bool) and isinstance(value, kind):
            return value
    expected = _TYPE_NAMES.get(kind, "a list of strings")
    actual = "" if key == "join" else f", not {value!r}"  # Never quote an invitation.
    raise _invalid(key, f"must be {expected}{actual}")


def _read_addresses(key: str, texts: Iterable[str]) -> tuple[str, ...]:
    """Return the addresses in pasted texts. A text without any stays, and is rejected later."""
    if key == "join":
        return tuple(dict.fromkeys(chain.from_iterable(map(invitation.read_join, texts))))
    return tuple(address for text in texts for address in find_multiaddrs(text) or (text,))


def _invalid(key: str, problem: str, code: ErrorCode = ErrorCode.INVALID_VALUE) -> ConfigError:
    return ConfigError(f"{key} {problem}", code=code, subject=key)


def _check_value(key: str, value: Any, rules: Mapping[str, Any]) -> None:
    if not value and not rules["empty"]:
        raise _invalid(key, "is empty; give it a value or leave the key out")
    if isinstance(value, tuple):
        if len(value) > LIST_ITEMS_MAX:
            raise _invalid(key, f"has {len(value)} items; at most {LIST_ITEMS_MAX} are allowed")
        for item in value:
            _check_text(key, item)
    elif isinstance(value, str | Path):
        _check_text(key, str(value))
    if rules["choices"] and value not in rules["choices"]:
        choices = ", ".join(rules["choices"])
        raise _invalid(key, f"is {value!r}; choose from {choices}", ErrorCode.UNKNOWN_NAME)
    low = rules["low"]
    high = rules["high"]
    if low is not None and not low <= value <= high:  # Also rejects NaN.
        raise _invalid(key, f"is {value!r}; it must be from {low:,} to {high:,}")


def _check_text(key: str, text: str) -> None:
    if key == "join" and (invitation.PREFIX in text or not text.startswith("/")):
        return  # An invitation or a part of one, for which `_check_address` has a better message.
    is_too_long = len(text) > TEXT_CHARACTERS_MAX and key not in ("data_dir", "task")
    if is_too_long or not text.isprintable():
        raise _invalid(key, f"must be printable and have at most {TEXT_CHARACTERS_MAX} characters")


def _check_address(key: str, address: str) -> None:
    if key == "join" and invitation.is_invitation(address):
        invitation.decode(address)
        return
    if not address:
        raise ConfigError(
            f"{key} has an empty text in it; leave it out, or see whether a variable of your "
            "script is empty",
            code=ErrorCode.INVALID_ADDRESS,
            subject=key,
        )
    if key != "join" and not (address.startswith("/") and address.isascii()):
        raise ConfigError(
            f"{key} has '{address}', but expected a multiaddr such as /ip4/192.0.2.7/tcp/4001",
            code=ErrorCode.INVALID_ADDRESS,
            subject=key,
        )
    if key in ("join", "via"):
        check_join(address, key)


def check_join(address: str, key: str = "join") -> None:
    """Raise `ConfigError` unless `address` is a multiaddr that ends in a valid peer id."""
    if invitation.PREFIX in address:  # A damaged invitation after a slash.
        raise ConfigError(
            f"{key} has a damaged invitation; paste it again, from {invitation.PREFIX} on",
            code=ErrorCode.DAMAGED_INVITATION,
            subject=key,
        )
    # Don't quote the address, because it may be a part of an invitation.
    if not address.startswith("/") or not address.isascii():
        raise ConfigError(
            f"{key} has a text that is neither an invitation, which begins with "
            f"{invitation.PREFIX}, nor a multiaddr such as /ip4/192.0.2.7/tcp/4001/p2p/12D3…; "
            "paste it again, whole",
            code=ErrorCode.NOT_AN_INVITATION,
            subject=key,
        )
    _, separator, text = address.rpartition("/p2p/")
    if not separator:
        raise ConfigError(
            f"{key} address '{address}' names no peer; paste the whole line that the other node "
            "printed",
            code=ErrorCode.INVALID_ADDRESS,
            subject=key,
        )
    try:
        peer_from_text(text)
    except ValueError as error:
        raise ConfigError(
            f"{key} address '{address}' is damaged ({error}); paste the whole line again",
            code=ErrorCode.INVALID_ADDRESS,
            subject=key,
        ) from None


def check_peer(text: str, directory: Path) -> None:
    """Raise `ConfigError` unless `text` is a peer id. The message refers to `directory`."""
    try:
        peer_from_text(text)
    except ValueError as error:
        listed = f"{command('peers', directory)} lists the members"
        raise ConfigError(
            f"'{text}' is no member's name and no peer id ({error}); {listed}",
            code=ErrorCode.UNKNOWN_PEER,
        ) from None
