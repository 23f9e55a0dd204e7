"""The commands that run, control and inspect a node or a relay."""
