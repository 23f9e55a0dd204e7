"""A node's settings, from the config file, the environment, flags and invitations."""
