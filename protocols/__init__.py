"""Messages and decisions of a node. No I/O, no clock, no globals.

Plain deterministic Python: a driver passes events in and carries out the returned effects. The
daemon (`p2pnode`) and the simulator (`simulations`) drive the very same code. Nothing in this
package imports other packages of ours; `tests/project/test_house_rules.py` checks that.
"""
