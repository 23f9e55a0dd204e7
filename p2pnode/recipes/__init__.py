"""Complete training jobs that are built on `p2pnode.join`."""
