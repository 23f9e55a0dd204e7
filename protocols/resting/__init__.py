"""When a member of an open-ended run needs no training, and when it trains all the same."""
