"""Finds the first peers: addresses from a person, peers of earlier runs, multicast DNS, the DHT,
all at once and for ever.

Owns the sources and when each is asked again. A new source is a file here and a line in
`runner.py`.
"""
