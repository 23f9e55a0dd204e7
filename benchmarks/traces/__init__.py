"""Decides which stored results are stale, by the traces of what each row depends on."""
