"""Train frozen layers in the whitened subspace of their inputs.

An adapted layer computes `layer(x) + coefficients @ basis @ (x, 1)`, and only the coefficients are
trained. `bases` finds the bases, `layers` adds the term, and `merging` folds it into the weights.

A layer's inputs share a large mean, so one direction holds nine tenths of the loss's curvature and
limits the learning rate. Whitening gives each principal axis the same share.

Sources: LoRA with a frozen first factor (Zhang et al. 2023, arXiv 2308.03303), and that factor from
the inputs' principal components (Paischer et al. 2024, arXiv 2410.07170).
"""
