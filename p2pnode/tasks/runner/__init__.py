"""The training process of a daemon or a device, which answers its node's requests."""
