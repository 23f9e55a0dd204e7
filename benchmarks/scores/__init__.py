"""The scores that every push checks."""
