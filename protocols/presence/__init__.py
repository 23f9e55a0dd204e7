"""Presence: members tell each other their names, a few figures, and what private members have spent
of their budgets.
"""
