"""Regenerate the golden frames and directions."""

from tests import golden
from tests.golden import directions

if __name__ == "__main__":
    golden.write()
    directions.write()
