"""Move blobs between peers in verified chunks, from several sources and across broken links.

Blobs are known only by their digest; their bytes stay with the driver.
"""
