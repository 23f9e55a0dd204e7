"""The fast engine, which runs the learners without cores, a network or faults."""
