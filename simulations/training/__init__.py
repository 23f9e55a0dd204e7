"""Train, merge and evaluate the models of many simulated nodes."""
