"""A page in the browser that shows nodes while they learn: who is connected with whom, curves,
merges.
"""
