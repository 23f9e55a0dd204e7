"""A short check of learning quality: together, alone and pooled, against stored results."""
