"""Images for `p2pnode train` and `predict`: files, the frozen backbone and the classifier."""
