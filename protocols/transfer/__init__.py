"""Move blobs between peers in verified chunks, also across broken links.

Blobs are known only by their digest; their bytes stay with the driver.
"""
