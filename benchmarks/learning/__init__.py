"""How well and how fast swarms learn."""
