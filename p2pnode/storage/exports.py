"""What an exported model is: the model that a node serves, as a safetensors file."""

from enum import StrEnum
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode

SUFFIX = ".safetensors"
# Keys in the metadata of an exported model.
SERVED_MODEL_KEY = "model"  # The name of a `ServedModel`.
PARTIAL_KEY = "partial"  # Present if the model has further tensors, such as frozen ones.
WRAPPED_KEY = "wrapped"  # Present if the model's own names have prefixes, as after `torch.compile`.
SAVED_AT_KEY = "saved_at"  # Unix seconds. Absent if the model was current when it was written.


class ServedModel(StrEnum):
    """Which model a node evaluates, predicts with and exports. Each value is a phrase for users."""

    SHARED = "the shared model"
    LAST_GOOD = "the last good shared model (the current one is worse on this node's data)"
    LAST_COMPLETE = "an earlier shared model (the current one is worse on all members' data)"
    MERGED = "this node's merged model"  # In the modes that exchange whole models.
    OWN = "this member's own model (no other member has contributed)"


def check_suffix(path: Path) -> None:
    """Raise `ConfigError` if the name of a file to export promises another format."""
    if path.suffix not in ("", SUFFIX):
        raise ConfigError(
            f"can't export to {path.name}: expected the suffix {SUFFIX}, found {path.suffix}",
            "for ONNX, run `p2pnode export model.onnx`",
            "for another format, load a safetensors file into your model, and use torch.save",
            code=ErrorCode.INVALID_VALUE,
            subject=str(path),
        )
