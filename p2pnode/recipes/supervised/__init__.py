"""`p2pnode train`: classification and regression on tables and images across a swarm."""
