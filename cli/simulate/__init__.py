"""The command `simulate`, and its reports."""
