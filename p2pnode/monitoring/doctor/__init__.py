"""The checks behind `p2pnode doctor`, which explains why nodes do or don't connect.

Checks change nothing: they create no key or directory and keep no link. A check that cannot decide
reports "unknown". To add a check, write a function that yields findings and call it from
`examination.py`. The format follows `brew doctor` and `flutter doctor`.
"""
