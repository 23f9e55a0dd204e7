"""The commands `train`, `tune` and `predict`."""
