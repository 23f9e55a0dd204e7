"""What failures, attacks and hostile networks cost."""
