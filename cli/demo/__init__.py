"""The command `demo`, in which several daemons on this machine learn together."""
