"""Where a member's two processes meet: their messages, and what those may disclose."""
