"""Members with unlike data, sizes and speeds, which stall, crash, idle and are banned."""
