"""What the members run.

Each script has `train(model, member)`, which saves a model under the name `SAVED` in the member's
directory, and `load(model, path)`, which reads it.
"""
