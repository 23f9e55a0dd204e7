"""Observe and correct the steps of the user's optimizers. Start with `optimizer_hook`."""
