"""Train a `Task`: what the training process and the simulator have in common."""
