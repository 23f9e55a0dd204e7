"""Measure whom members ignore, and what a harmful member costs the others."""
