"""The `Task` interface, the built-in tasks, and loading, validation and evaluation of tasks.

Importing this package does not load torch.
"""
