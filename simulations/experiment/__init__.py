"""`simulate`: run the arms, seeds and baselines of an experiment, and report them together."""
