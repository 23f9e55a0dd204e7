"""The limit on open files, tested in a separate process."""

import re
import subprocess
import sys

import pytest

from p2pnode.errors import ErrorCode
from p2pnode.network.limits import TransportLimits
from p2pnode.network.open_files import files_needed
from tests.support.waiting import COME_S

CODE = """
import asyncio, resource, sys
from p2pnode.errors import ConfigError
from p2pnode.network.libp2p.transport import Libp2pTransport

async def start(soft, hard):
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    transport = Libp2pTransport(bytes(32))
    try:
        await transport.start(lambda event: None)
    except ConfigError as error:
        print(error.code, error)
    else:
        print(*resource.getrlimit(resource.RLIMIT_NOFILE))
    await transport.stop()

for limits in sys.argv[1:]:
    asyncio.run(start(*map(int, limits.split(":"))))
"""
NEED = files_needed(TransportLimits())


@pytest.mark.long
def test_file_limit_is_raised_or_reported() -> None:
    """The hard limit can only be lowered, so the lowest comes last."""
    command = (sys.executable, "-c", CODE, f"{NEED}:1000", "64:1000", "64:64")
    done = subprocess.run(command, capture_output=True, text=True, timeout=COME_S)
    *raised, named = done.stdout.splitlines()
    assert raised == [f"{NEED} 1000", "1000 1000"], done.stderr
    assert named.startswith(ErrorCode.TOO_FEW_OPEN_FILES)
    assert {"64", "128", str(NEED)} <= set(re.findall(r"\d+", named))
