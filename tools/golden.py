"""Regenerate the golden frames, directions, state and data directories."""

import asyncio

from tests import golden
from tests.golden import directions, directories

if __name__ == "__main__":
    golden.write()
    directions.write()
    asyncio.run(directories.write())
