"""Callbacks that connect the trainers of transformers and Lightning to a swarm."""
