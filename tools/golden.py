"""Regenerate the golden frames and directions, and add the data directories of a new version."""

import asyncio

from tests import golden
from tests.golden import directions, directories

if __name__ == "__main__":
    golden.write()
    directions.write()
    asyncio.run(directories.write())
