"""Notice mistakes in a user's script while it trains, and name them."""
