"""Example of a discovery source: reads peer addresses from a file that other programs write.

1. Copy this file to `p2pnode/network/discovery/address_file.py`.
2. Add it to `SOURCES` in `p2pnode/network/discovery/registry.py`:

    "address-file": "p2pnode.network.discovery.address_file:AddressFile",

3. Run its contract test:
   `python -m pytest tests/p2pnode/network/discovery/test_contract.py -k address-file`

If a source fails, hangs or returns invalid addresses, the node asks it again later, and
`p2pnode status` reports it. A source that is notified of peers, like multicast DNS, is a
`PushSource`: it has `listen` in place of `find`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from p2pnode.config.config import Config
from p2pnode.network.discovery.interface import NodeContext


class AddressFile:
    """Reads one multiaddr per line from `peers.txt` in the data directory."""

    announces = False  # So it is polled only while the node needs peers.

    def __init__(self, node: NodeContext) -> None:
        self._path = node.config.data_dir / "peers.txt"

    @staticmethod
    def enabled(config: Config) -> bool:
        """Return True: a missing file has no addresses."""
        return True

    async def find(self) -> Sequence[str]:
        """See `PollSource.find`."""
        return await asyncio.to_thread(self._read)

    def _read(self) -> Sequence[str]:
        return self._path.read_text("utf-8").split() if self._path.exists() else ()
