"""MoDeST: in each round a few members, drawn by a hash, train from one model, and one of them
aggregates; all others rest.

Owns the order in which members are drawn, the choice of the aggregator, and the relay of models.
Must never need a list of all members, nor a new link.
"""
