"""The main benchmark: ordinary epoch loops on unequal data and machines, in real processes."""
