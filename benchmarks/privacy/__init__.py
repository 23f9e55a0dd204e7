"""What a curious member learns from the updates of others, and what `private` costs."""
