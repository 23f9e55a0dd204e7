"""Ordinary runs, drawn at random, on which the default rule must not lose to simpler ones."""
