"""What `join` and the methods of `Swarm` do with a `Member`, from its start to its end."""
