"""Find a base model's files, and let transformers see only those that are plain data.

A model's JSON files can direct transformers to pickles, to other repositories and to code. So
transformers never gets the model's name or directory. It gets a temporary directory with links to
the safetensors and vocabulary files, and with checked copies of the settings.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from huggingface_hub import constants, snapshot_download
from huggingface_hub.utils import disable_progress_bars

from p2pnode.errors import ConfigError, ErrorCode, first_line
from p2pnode.notices import printable

WEIGHTS_FILE = "model.safetensors"
INDEX_FILE = "model.safetensors.index.json"
ADAPTER_CONFIG_FILE = "adapter_config.json"
SETTINGS_FILES = (
    "config.json",
    "generation_config.json",
    "preprocessor_config.json",
    "special_tokens_map.json",
    "tokenizer_config.json",
)
DATA_FILES = (
    WEIGHTS_FILE,
    "model[-.]*.safetensors",
    "added_tokens.json",
    "chat_template.jinja",
    "merges.txt",
    "sentencepiece.bpe.model",
    "spiece.model",
    "tokenizer.json",
    "tokenizer.model",
    "vocab.json",
    "vocab.txt",
)
FILES = (*DATA_FILES, *SETTINGS_FILES, INDEX_FILE, ADAPTER_CONFIG_FILE)
# These select other weights, other settings or a quantizer's code. `model_args` go to timm.
REFUSED_KEYS = re.compile(
    r"transformers_weights|quantization_config|gguf_file|configuration_files|fast_tokenizer_files"
    r"|model_args"
)
# These settings name code that is downloaded, or make timm read another repository.
REFUSED_VALUES = {"model_type": re.compile(r"rwkv|timm_.*"), "architecture": re.compile(r".*:.*")}
# These name code, kernels or paths. Harmless models have them too, and load without them.
IGNORED_KEYS = re.compile(
    r"auto_map|custom_\w+|trust_remote_code|init_inputs|\w*_implementation\w*|\w*_(file|path)"
)


@dataclass(frozen=True, slots=True)
class ModelSource:
    """Identifies the files of a base model.

    Attributes:
        name: The model's name on the Hugging Face hub, or its absolute directory.
        commit: The commit on the hub, or None for a directory.
        download_bytes: The size of the files that are not on this machine yet.
        is_offline: The hub did not respond, so only cached files are used.
    """

    name: str
    commit: str | None = None
    download_bytes: int = 0
    is_offline: bool = False


def locate_model(name: str, revision: str | None) -> ModelSource:
    """Resolve a model's name and revision without downloading any of its files.

    Raises:
        ConfigError: The model is neither a directory, nor on the hub, nor in the hub's cache.
    """
    disable_progress_bars()
    constants.HF_HUB_DISABLE_TELEMETRY = True  # Otherwise trl reports each run, and its GPU.
    try:
        if name and Path(name).is_dir():
            return ModelSource(str(Path(name).resolve()))
        files = snapshot_download(name, revision=revision, allow_patterns=FILES, dry_run=True)
    except Exception as error:  # The hub's client passes on the errors of its HTTP library.
        try:
            cached = snapshot_download(
                name, revision=revision, allow_patterns=FILES, local_files_only=True
            )
        except (OSError, ValueError):
            raise unusable_model(name, f"no such directory; {first_line(error)}") from None
        return ModelSource(name, Path(cached).name, is_offline=True)
    if not any(file.filename.endswith(".safetensors") for file in files):
        raise unusable_model(name, f"it has no {WEIGHTS_FILE}")
    download_bytes = sum(file.file_size for file in files if file.will_download)
    return ModelSource(name, files[0].commit_hash, download_bytes)


@contextmanager
def checked_directory(source: ModelSource) -> Iterator[Path]:
    """Download the model if necessary, and yield a temporary directory that is safe to load.

    Raises:
        ConfigError: Loading the model as published could read a pickle or run code.
        OSError: A file is unavailable.
        ValueError: A file is malformed.
    """
    origin = Path(source.name)
    if source.commit is not None:
        origin = Path(
            snapshot_download(
                source.name,
                revision=source.commit,
                allow_patterns=FILES,
                local_files_only=source.is_offline,
            )
        )
    if (origin / ADAPTER_CONFIG_FILE).exists():
        raise _unsafe(source, f"its {ADAPTER_CONFIG_FILE} refers to another model")
    with TemporaryDirectory(prefix="p2pnode-model-") as temporary:
        directory = Path(temporary)
        for file in origin.iterdir():
            if file.is_file() and any(fnmatchcase(file.name, name) for name in DATA_FILES):
                (directory / file.name).symlink_to(file.absolute())
        for name in SETTINGS_FILES:
            if (origin / name).is_file():
                settings = _checked(json.loads((origin / name).read_bytes()), source)
                (directory / name).write_text(json.dumps(settings))
        if (origin / INDEX_FILE).is_file():
            index = json.loads((origin / INDEX_FILE).read_bytes())
            shards = {file.name for file in directory.glob("*.safetensors")}
            if others := set(index["weight_map"].values()) - shards:
                raise _unsafe(source, f"{min(others)!a} is not one of its model*.safetensors files")
            (directory / INDEX_FILE).write_text(json.dumps(index))
        elif not (directory / WEIGHTS_FILE).exists():
            raise unusable_model(source.name, f"it has no {WEIGHTS_FILE}")
        yield directory


def unusable_model(name: str, reason: str) -> ConfigError:
    """Return the error for a model that can't be loaded. `reason` may quote the model's files."""
    return ConfigError(
        f"{name!a} can't be loaded ({printable(reason)}); it must have safetensors weights, and "
        "be a vision model",
        code=ErrorCode.UNUSABLE_BASE_MODEL,
        subject=name,
    )


def _checked(settings: Any, source: ModelSource) -> Any:
    """Return the settings without ignored keys, at any depth."""
    if isinstance(settings, list):
        return [_checked(item, source) for item in settings]
    if not isinstance(settings, dict):
        return settings
    for key, value in settings.items():
        if value not in (None, {}) and REFUSED_KEYS.fullmatch(key):
            raise _unsafe(source, f"it sets {key}")
        if key in REFUSED_VALUES and REFUSED_VALUES[key].match(str(value)):
            raise _unsafe(source, f"its {key} is {value!a}")
    return {
        key: _checked(value, source)
        for key, value in settings.items()
        if not IGNORED_KEYS.fullmatch(key) and not REFUSED_KEYS.fullmatch(key)
    }


def _unsafe(source: ModelSource, reason: str) -> ConfigError:
    return ConfigError(
        f"refused to load {source.name!a}, which could read a pickle or run code: {reason}; use an "
        "unquantized model with plain safetensors weights",
        code=ErrorCode.UNSAFE_BASE_MODEL,
        subject=source.name,
    )
