"""Complete training jobs that are built on `join`."""
