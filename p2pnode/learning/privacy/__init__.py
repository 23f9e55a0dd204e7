"""Privacy budgets, and the randomness of DP-SGD."""
