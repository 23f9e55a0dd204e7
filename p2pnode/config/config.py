"""A node's settings, as one frozen dataclass whose fields are the config keys.

Every value is validated on construction; a wrong type or range raises a `ConfigError` whose subject
is the key. `loading.py` reads the values from their sources. Limits that users don't set are in
`p2pnode.protocols.wire.limits`.
"""

import math
import os
import shlex
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from itertools import chain
from numbers import Integral, Real
from pathlib import Path
from typing import Any, get_type_hints

import msgspec

from p2pnode.config import invitation
from p2pnode.config.addresses import ADDRESS_KEYS, split_addresses
from p2pnode.config.hours import Hours
from p2pnode.config.learning import MERGING_MODES, LearningSettings, setting
from p2pnode.config.privacy import parse_private
from p2pnode.config.public_network import (
    BOOTSTRAP_PEERS,
    PUBLIC_NETWORK_REVEALS,
    check_bootstrap_address,
)
from p2pnode.config.rates import Rates, patience_s
from p2pnode.config.swarm_mode import AUTO, DEFAULT_MODE, MODELS_MODE
from p2pnode.config.units import format_size, parse_rate, parse_size
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.modes import LEARNING_MODES, Mode, base_mode
from p2pnode.protocols.registry import is_user_code
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.protocols.wire.limits import (
    EDGE,
    LAPTOP,
    PATIENCE_S,
    PLANNED_MEMBERS_MAX,
    STEPS_MAX,
    Limits,
)
from p2pnode.protocols.wire.merkle import CHUNK_BYTES
from p2pnode.protocols.wire.messages import RUN_NAME_BYTES_MAX

# Maximum length of a string value, and of a multiaddr that peers accept.
TEXT_CHARACTERS_MAX = 256
LIST_ITEMS_MAX = 64  # More bootstrap addresses than anyone would type.
# Bytes per day. One idle link takes 7 MB for pings and shuffles (measured: 77 bytes/s).
DATA_CAP_MIN = 10_000_000
PRESETS: dict[str, Limits] = {"laptop": LAPTOP, "edge": EDGE}


DEFAULT_SWARM = "default"
DEFAULT_TASK = "digits"
CUSTOM_LOOP = "custom-loop"  # The `task` of a node that does not train by itself.
LOOP_MODE = "sparse"
_UNSET = Path()
CODE_KEYS = ("task", "merge", "mode")  # These may name the user's own code.
_TYPE_NAMES = {
    str: "a string",
    int: "a whole number",
    float: "a number",
    bool: "true or false",
    Path: "a path",
}


def modes_using(name: str) -> tuple[str, ...]:
    """Return the modes that use a mode-specific setting, or nothing for any other name."""
    modes = SETTINGS[name].metadata["modes"] if name in SETTINGS else ()
    return tuple(mode for mode in LEARNING_MODES if mode in modes)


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
            "there is no home directory to keep the node's data in",
            "set P2PNODE_DATA_DIR",
            code=ErrorCode.UNUSABLE_DATA_DIR,
            subject="data_dir",
        ) from None


def command(subcommand: str, directory: Path, *flags: str) -> str:
    """Return a backquoted command line for the node in `directory`, for use in messages."""
    location = ["--data-dir", str(directory)]
    with suppress(ConfigError):
        if directory == default_data_dir():
            location = []
    words = ["p2pnode", subcommand, *map(shlex.quote, [*location, *flags])]
    return f"`{' '.join(words)}`"


@dataclass(frozen=True, slots=True, kw_only=True)
class Config(LearningSettings):
    """The settings of one node. Pass each setting as a keyword argument.

    Omit the mode's prefix from a key: `modest.trainers` becomes `trainers`.

    Raises:
        ConfigError: A value is invalid, or has no effect with the other settings.

    Example:
        ```python
        config = Config(swarm="greenhouse", task="my_task.py:make_task", data_cap="2 GB")
        ```
    """

    swarm: str = setting(
        DEFAULT_SWARM,
        "Name of the swarm, which also seeds the initial weights. An invitation overrides the "
        "default.",
        empty=False,
    )
    run: str = setting(
        "",
        "Name of the run: one training of one model in the swarm. A new name starts from new "
        "initial weights. Empty: a daemon continues its last run, or joins that of the members.",
    )
    name: str = setting("", "Display name of this node. Empty: the end of its peer id.")
    data_dir: Path = setting(
        _UNSET,
        "Directory for the node's identity, state, model and control socket. Empty: p2pnode "
        "under $XDG_DATA_HOME.",
    )
    task: str = setting(
        DEFAULT_TASK,
        "Task to train: digits, fashion-mnist, mnist, module:function or path.py:function.",
        empty=False,
    )
    listen: tuple[str, ...] = setting(
        ("/ip4/0.0.0.0/tcp/0",),
        "Multiaddrs to listen on. /ip4/127.0.0.1/tcp/0 accepts only local connections. Port 0 "
        "picks a free port and keeps it across restarts. The default includes IPv6 on a machine "
        "without an IPv4 route.",
        empty=False,
    )
    announce: tuple[str, ...] = setting(
        (), "Multiaddrs to advertise instead of the listen addresses (behind a forwarded port)."
    )
    join: tuple[str, ...] = setting(
        (),
        "Invitations (`p2pnode invite`) or multiaddrs of members. One reachable member is "
        "enough. @FILE reads the value from a file.",
        shown=False,
    )
    open: bool = setting(
        False,
        "Admit anyone who can reach a member, without an invitation. The swarm's name is no "
        "password.",
        in_loops=False,
    )
    mdns: bool = setting(
        True, "Announce this node and discover members on the local network, with multicast DNS."
    )
    relay: bool = setting(
        False,
        "Act as a public relay, within limits: forward connections, answer lookups, and dial "
        "nodes back to test whether they are reachable.",
    )
    upnp: bool = setting(
        True,
        "Ask the router to forward a port to this node (UPnP), unless it listens on loopback only.",
    )
    via: tuple[str, ...] = setting(
        (),
        "Relays (`p2pnode relay`) through which members in different networks connect. Each "
        "multiaddr must end in /p2p/<id>.",
    )
    public_network: bool = setting(
        False,
        "Find members and punch holes through the public libp2p (IPFS) network, without a relay "
        f"of your own. {PUBLIC_NETWORK_REVEALS}",
    )
    public_bootstrap: tuple[str, ...] = setting(
        (),
        "Multiaddrs, each with /p2p/<id>, of the DHT servers through which `public_network` "
        "enters the network. Empty: the standard IPFS bootstrap peers.",
    )
    max_upload: str = setting(
        "", "Upload limit per second for all peers together, such as 200 kB. Empty: no limit."
    )
    max_download: str = setting(
        "",
        "Download limit per second for all peers together, such as 1.5 MB. Empty: no limit.",
    )
    data_cap: str = setting(
        "",
        "Limit on bytes sent and received per day (UTC), such as 2 GB. Model transfers stop near "
        "the limit, and all traffic stops at it. Empty: no limit.",
    )
    active: str = setting(
        "",
        "Hours in which the node trains and communicates, in local time: 08:00-18:00, or "
        "22:00-06:00 across midnight. Empty: the whole day.",
    )
    mode: str = setting(
        AUTO,
        "Learning mode. sparse: members exchange small updates of one shared model. models: they "
        "exchange and merge whole models. scalars: they exchange one byte per projected "
        "gradient, from forward passes. modest: a few members train whole models in each round "
        "while the others idle. auto: follow the invitation. With auto, a new swarm gets a mode "
        "that supports the task and all chosen settings: sparse if possible, scalars for a reward, "
        "and models for float64 or complex parameters, or if open, encoding or merge is set. "
        "A mode of your own, as in file.py:MyMode, replaces models, and every member must name it.",
        choices=(AUTO, *LEARNING_MODES),
    )
    trainers: int = setting(
        10,
        "Number of members that train in a round; one of them aggregates.",
        low=2,
        high=64,
        in_loops=False,
        modes=("modest",),
    )
    local_steps: int = setting(
        0,
        "Optimizer steps per round; early rounds are shorter. 0: 20, or up to 80 if exchanges "
        "are slow. In scalars mode, the number of consecutive gradients (0: 20).",
        low=0,
        in_loops=False,
        modes=(*MERGING_MODES, "scalars"),
    )
    fan_out: int = setting(
        2,
        "Number of peers to which each new model is offered.",
        low=1,
        high=32,
        in_loops=False,
        modes=("models",),
    )
    merge_inputs_max: int = setting(
        4,
        "Maximum number of peers' models in one merge.",
        low=1,
        high=64,
        in_loops=False,
        modes=("models",),
    )
    evaluate_every_s: float = setting(
        10.0,
        "Seconds between evaluations of the model. Without evaluate_alone, they take at most 3 % "
        "of the time.",
        low=0.1,
        high=86_400,
    )
    steps: int = setting(
        0,
        "This member's number of steps in a planned run, which all members end together. In sparse "
        "mode they keep pace, and in modest mode this counts the shared model's steps. 0: the run "
        "is open-ended.",
        low=0,
        high=STEPS_MAX,
    )
    min_members: int = setting(
        1,
        "The quorum: a planned run begins and goes on only with this many members that train.",
        low=1,
        high=PLANNED_MEMBERS_MAX,
        in_loops=False,
    )
    patience_s: float = setting(
        PATIENCE_S,
        "Seconds for which a planned run waits for a silent member, if it has a quorum without it. "
        "May be 0 or inf.",
        low=0,
        high=math.inf,
    )
    serve: bool = setting(
        False,
        "Only stay online with the final model of the last run, for members that missed its end.",
    )
    evaluate_only: bool = setting(
        False,
        "Never train: follow the shared model, and publish its metrics on this node's test data.",
        modes=("models", "sparse"),
    )
    on_plateau: str = setting(
        AUTO,
        "Action of a daemon in an open-ended run once its validation loss stops improving. auto: "
        "train only while another member's loss improves. continue: keep training.",
        choices=(AUTO, "continue"),
        in_loops=False,
    )
    on_data_change: str = setting(
        "ask",
        "Action of a member whose steps have suddenly become far longer, as with a broken sensor "
        "or entirely new data. ask: drop its rounds until `p2pnode accept`. accept: do that after "
        "ten rounds, at the risk of ruining the shared model.",
        choices=("ask", "accept"),
        modes=("sparse",),
    )
    checkpoint_every_s: float = setting(
        0.0,
        "Seconds between checkpoints. 0: from one minute to one hour, depending on their size. A "
        "clean stop always writes a checkpoint.",
        low=0,
        high=86_400,
    )
    dated_models: str = setting(
        "2 GB",
        "Disk space for up to eight earlier shared models of a run; see `p2pnode export --list`. "
        "The last one from before other members' work was dropped is kept in addition.",
    )
    metrics: tuple[str, ...] = setting(
        (),
        "Metric sinks, in addition to the history in the data directory: prometheus (on "
        "127.0.0.1:9464), tensorboard, wandb, mlflow or trackio. NAME:TARGET sets the "
        "destination, as in prometheus:HOST:PORT.",
    )
    check_setup: bool = setting(
        True,
        "Refuse to join a run whose starter has a base learning rate, or a scale of its inputs, "
        "that differs tenfold from this node's, or that numbers the classes differently. Turn it "
        "off if the difference is intended.",
        modes=("sparse",),
    )
    check_labels: bool = setting(
        True,
        "In a planned run, send all members a summary of how this node's classes look to the "
        "model, and drop this node's rounds while the others outvote its labels.",
        modes=("sparse",),
    )
    refit: bool = setting(
        True,
        "Send statistics with which the members fit a classifier's last layer on all their data. "
        "A node without `sparse.check_labels` sends none either. If over a tenth of the members "
        "that train never send any, there is no refit.",
        modes=("sparse", "models", "modest"),
    )
    share_status: bool = setting(
        True,
        "Exchange status reports with all members: name, model age, training loss, stride, test "
        "metrics and links. `p2pnode status --swarm` and the dashboard depend on them.",
    )
    limits: str = setting(
        "laptop",
        "Preset for resource limits: laptop, or edge for a single-board computer.",
        choices=tuple(PRESETS),
    )
    log_level: str = setting(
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
        if not self.run.isprintable() or len(self.run.encode()) > RUN_NAME_BYTES_MAX:
            raise ConfigError(
                f"run must be a printable name of at most {RUN_NAME_BYTES_MAX} bytes",
                code=ErrorCode.INVALID_VALUE,
                subject="run",
            )
        # Each raises if its setting is invalid.
        _ = self.rates, self.data_cap_bytes, self.dated_models_bytes, self.hours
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
        if self.mode != AUTO:
            self.check_loop_mode(self.mode)
        if self.task == CUSTOM_LOOP and self.open:
            raise ConfigError(
                "a training loop can't use an open swarm, which has no creator to supply the "
                "initial weights",
                "turn `open` off, and pass the creator's invitation to the others",
                code=ErrorCode.UNSUITABLE_MODE,
                subject="open",
            )
        self.check_used(self._changed_fields)
        if not self._compatible_modes(DEFAULT_MODE):
            keys = ", ".join(map(config_key, self._mode_specific_fields))
            raise ConfigError(
                f"no mode uses all of {keys}", "leave some out", code=ErrorCode.CONFLICTING_SETTINGS
            )
        if self.public_network and self.open:
            raise ConfigError(
                "public_network cannot be combined with open, because anyone on the internet who "
                "guesses the swarm's name could join",
                "turn `open` off and use invitations",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="public_network",
            )
        if self.evaluate_only and self.task != CUSTOM_LOOP and not self.share_status:
            raise ConfigError(
                "evaluate_only does not work with share_status = false",
                "leave one of them out",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="evaluate_only",
            )
        if self.shard_index >= self.shard_count:
            raise ConfigError(
                f"shard_index is {self.shard_index}, but with shard_count {self.shard_count} the "
                f"last shard is {self.shard_count - 1}",
                "count shards from 0",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="shard_index",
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
    def _changed_fields(self) -> list[str]:
        return [spec.name for spec in fields(self) if getattr(self, spec.name) != spec.default]

    @property
    def _mode_specific_fields(self) -> dict[str, tuple[str, ...]]:
        """The changed fields that only some modes use, each with those modes."""
        return {name: modes_using(name) for name in self._changed_fields if modes_using(name)}

    def check_used(self, names: Iterable[str]) -> None:
        """Raise `ConfigError` if one of the named fields has no effect with the other settings."""
        for name in names:
            if self.task == CUSTOM_LOOP and not SETTINGS[name].metadata["in_loops"]:
                raise unused_setting(name, "in a training loop or `p2pnode train`")
            if (modes := modes_using(name)) and self.base_mode not in (AUTO, *modes):
                remedy = f"set mode to {' or '.join(modes)}"
                raise unused_setting(name, f"in mode '{self.mode}'", alternative=remedy)
            if getattr(self, name) and (condition := self._disabling_condition(name)):
                raise unused_setting(name, condition)

    def _disabling_condition(self, name: str) -> str:
        match name:
            case "public_bootstrap" if not self.public_network:
                return "without public_network"
            case "alpha" if self.shard_count == 1:
                return "while shard_count is 1"
            case "steps" if self.evaluate_only and self.task != CUSTOM_LOOP:
                return "with evaluate_only"
            case "min_members" | "patience_s" if not (self.steps or self.evaluate_only):
                return "in an open-ended run, in which nobody waits"
            case "local_steps" | "evaluate_alone":
                return "with evaluate_only" if self.evaluate_only else ""
        return ""

    def check_loop_mode(self, mode: str) -> None:
        """Raise `ConfigError` if this is the node of a training loop, which can't use `mode`."""
        if self.task == CUSTOM_LOOP and mode != LOOP_MODE:
            raise ConfigError(
                f"a training loop needs a swarm in mode {LOOP_MODE}, not {mode}",
                "create one without the mode setting",
                f"use mode {mode} for a task with `p2pnode run`",
                code=ErrorCode.UNSUITABLE_MODE,
                subject="mode",
            )

    def check_joins(self, swarm: str, mode: str) -> None:
        """Raise `ConfigError` if a setting has no effect in `swarm`, which uses `mode`."""
        for name, modes in self._mode_specific_fields.items():
            if mode not in modes:
                raise ConfigError(
                    f"swarm '{swarm}' uses mode {mode}, in which {config_key(name)} has no effect",
                    "remove the setting",
                    code=ErrorCode.UNUSED_SETTING,
                    subject=config_key(name),
                )

    def _compatible_modes(self, preferred: str) -> list[str]:
        """Return the modes that use every changed setting, with `preferred` first."""
        required = self._mode_specific_fields.values()
        candidates = dict.fromkeys((preferred, *LEARNING_MODES))
        return [mode for mode in candidates if all(mode in modes for modes in required)]

    def swarm_mode(self) -> str:
        """Return the mode of a swarm that this node creates."""
        if self.mode != AUTO:
            return self.base_mode
        preferred = MODELS_MODE if self.open else DEFAULT_MODE
        return self._compatible_modes(preferred)[0]

    @property
    def base_mode(self) -> str:
        """`mode`, or the built-in mode that the user's own replaces. Invitations carry this."""
        return base_mode(self.mode)

    @property
    def mode_spec(self) -> Mode:
        """The node's learning mode. It is known only once the node is in a swarm."""
        assert self.mode != AUTO, "resolved when the node joins its swarm"
        return LEARNING_MODES[self.base_mode]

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
    def dated_models_bytes(self) -> int:
        """The disk space for a run's dated models, in bytes."""
        return parse_size(self.dated_models, "dated_models")

    @property
    def data_cap_bytes(self) -> int:
        """The data cap in bytes per day, or 0 if there is none."""
        size = parse_size(self.data_cap, "data_cap") if self.data_cap else 0
        if 0 < size < DATA_CAP_MIN:
            raise ConfigError(
                f"invalid data_cap: expected at least {format_size(DATA_CAP_MIN)} per day, got "
                f"{format_size(size)}",
                code=ErrorCode.INVALID_VALUE,
                subject="data_cap",
            )
        return size


_FIELDS = fields(Config)
_INHERITED = len(fields(LearningSettings))
# In the order of the config file, which starts with the swarm and ends with the learning settings.
SETTINGS = {spec.name: spec for spec in _FIELDS[_INHERITED:] + _FIELDS[:_INHERITED]}


def unused_setting(name: str, condition: str, *, alternative: str = "") -> ConfigError:
    """Return the error for a field that has no effect under `condition`, such as "in mode x"."""
    hints = filter(None, ("leave it out", alternative))
    problem = f"has no effect {condition}"
    return _invalid(config_key(name), problem, *hints, code=ErrorCode.UNUSED_SETTING)


def _coerce(key: str, kind: Any, value: Any) -> Any:
    """Convert an int to a float, a list to a tuple or a string to a path, as `kind` requires."""
    match value:
        case _ if key == "private":
            return parse_private(value)
        case str() | os.PathLike() if kind is Path:
            return Path(value).expanduser()
        case str() if key in ADDRESS_KEYS:
            return (value,)
        case Real() if not isinstance(value, bool):  # msgspec rejects numpy's scalars.
            value = int(value) if isinstance(value, Integral) else float(value)
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError:
        expected = _TYPE_NAMES.get(kind, "a list of strings")
        actual = "" if key == "join" else f", not {value!r}"  # Never quote an invitation.
        raise _invalid(key, f"must be {expected}{actual}") from None


def _read_addresses(key: str, texts: Iterable[str]) -> tuple[str, ...]:
    """Split lists of addresses. Any other text stays, and is rejected later."""
    if key == "join":
        return tuple(dict.fromkeys(chain.from_iterable(map(invitation.read_join, texts))))
    return tuple(address for text in texts for address in split_addresses(text) or (text,))


def _invalid(
    key: str, problem: str, *hints: str, code: ErrorCode = ErrorCode.INVALID_VALUE
) -> ConfigError:
    return ConfigError(f"{key} {problem}", *hints, code=code, subject=key)


def _check_value(key: str, value: Any, rules: Mapping[str, Any]) -> None:
    if not value and not rules["empty"]:
        raise _invalid(key, "is empty", "give it a value or leave the key out")
    if isinstance(value, tuple):
        if len(value) > LIST_ITEMS_MAX:
            raise _invalid(key, f"has {len(value)} items; at most {LIST_ITEMS_MAX} are allowed")
        for item in value:
            _check_text(key, item)
    elif isinstance(value, str | Path):
        _check_text(key, str(value))
    names_code = key in CODE_KEYS and is_user_code(value)
    if rules["choices"] and value not in rules["choices"] and not names_code:
        choices = ", ".join(rules["choices"])
        if key in CODE_KEYS:
            choices += ", or name your own as file.py:Name"
        raise _invalid(key, f"is {value!r}", f"choose from {choices}", code=ErrorCode.UNKNOWN_NAME)
    low = rules["low"]
    high = rules["high"]
    if low is not None and not low <= value <= high:  # Also rejects NaN.
        raise _invalid(key, f"is {value!r}; it must be from {low:,} to {high:,}")


def _check_text(key: str, text: str) -> None:
    if key == "join" and (invitation.PREFIX in text or not text.startswith("/")):
        return  # An invitation or a part of one, for which `_check_address` has a better message.
    is_too_long = len(text) > TEXT_CHARACTERS_MAX and key not in ("data_dir", *CODE_KEYS)
    if is_too_long or not text.isprintable():
        raise _invalid(key, f"must be printable and have at most {TEXT_CHARACTERS_MAX} characters")


def _check_address(key: str, address: str) -> None:
    if key == "join" and invitation.is_invitation(address):
        invitation.decode(address)
        return
    if not address:
        raise ConfigError(
            f"{key} contains an empty value",
            "remove it",
            "if a script sets it, look for an unset variable",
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
            f"{key} has a damaged invitation",
            f"paste it again, starting at {invitation.PREFIX}",
            code=ErrorCode.INVALID_INVITATION,
            subject=key,
        )
    # Don't quote the address, because it may be a part of an invitation.
    if not address.startswith("/") or not address.isascii():
        raise ConfigError(
            f"invalid {key} value: expected an invitation ({invitation.PREFIX}…) or a multiaddr "
            "such as /ip4/192.0.2.7/tcp/4001/p2p/12D3…",
            "paste the complete value",
            code=ErrorCode.INVALID_INVITATION,
            subject=key,
        )
    _, separator, text = address.rpartition("/p2p/")
    if not separator:
        raise ConfigError(
            f"{key} address '{address}' names no peer",
            "paste the whole line that the other node printed",
            code=ErrorCode.INVALID_ADDRESS,
            subject=key,
        )
    try:
        peer_from_text(text)
    except ValueError as error:
        raise ConfigError(
            f"{key} address '{address}' is damaged ({error})",
            "paste the whole line again",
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
            f"'{text}' is neither a member's name nor a peer id ({error}); {listed}",
            code=ErrorCode.UNKNOWN_PEER,
        ) from None
