"""The shapes of packed records, for the fingerprints of the wire format and the stored formats."""

from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from typing import get_args, get_type_hints


def field_counts(annotation: object) -> Iterator[int]:
    """A new field with a default would change no example."""
    parts = get_args(annotation)
    if isinstance(annotation, type) and is_dataclass(annotation):
        hints = get_type_hints(annotation)
        parts = tuple(hints[field.name] for field in fields(annotation))
        yield len(parts)
    for part in parts:
        yield from field_counts(part)
