"""MoDeST: in each round a sample of members trains from one model, and one of them aggregates.

No node needs a list of all members or a new connection: announcements and models travel over the
existing overlay. `mode` gives an overview of a round.
"""
