"""Signed records that members publish about themselves: presence, privacy budgets and sums."""
