"""Takes part in a swarm from within somebody's own training loop, which keeps its optimizer, data
and devices.

`swarm.py` is the loop's interface. Beside it a thread (`loop_trainer.py`) answers the node as our
own training process does, and touches the model only between two steps (`loop_model.py`).
"""
