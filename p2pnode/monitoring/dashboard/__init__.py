"""A web page that shows the links, learning curves and merges of nodes while they train."""
