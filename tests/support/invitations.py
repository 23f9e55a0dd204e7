"""Fields for invitations that are well formed, but admit nobody."""

from typing import Any

UNSIGNED: dict[str, Any] = {
    "seed": bytes(16),
    "secret": bytes(16),
    "uses": 1,
    "signature": bytes(64),
}
