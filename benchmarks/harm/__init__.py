"""Real scripts with unlike data, or with one member that makes a mistake."""
