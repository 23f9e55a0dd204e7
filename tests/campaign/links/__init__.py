"""Members with like data on slow and flaky links."""
