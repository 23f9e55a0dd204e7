"""Wire format: messages, their codec, identities, Merkle digests, and every limit.

Owns the wire format and the only decoder of input from peers. For any bytes it returns a message or
raises a `RemoteError`.
"""
