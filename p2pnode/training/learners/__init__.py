"""One learner for each mode. `base` has their interface, and `factory` chooses among them."""
