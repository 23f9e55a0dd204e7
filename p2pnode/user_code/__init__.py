"""Load the user's own tasks, merge rules and modes, which are named like `file.py:name`."""
