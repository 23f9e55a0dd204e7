"""The wire format: messages, their codec, identities, Merkle digests and limits.

All input from peers is decoded here. For any bytes, the result is a message or a `RemoteError`.
"""
