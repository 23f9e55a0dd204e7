"""Writes the golden frames, directions, state and data folders anew."""

import asyncio

from tests import golden
from tests.golden import directions

golden.write()
directions.write()
asyncio.run(folders.write())
