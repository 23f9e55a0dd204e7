"""Signed records that members publish about themselves: presence and privacy budgets."""
