"""What `p2pnode train` does for tables and images alike: agreement, rounds and the result."""
