"""The privacy boundary: differentially private training, and what may depend on local data.

With a privacy budget, nothing that peers can notice may depend on local data, except through the
noisy gradients that the budget accounts for. Code outside this package does not check whether a
node is private. It is handed objects that either provide a data-dependent signal or lack it:

* `policy`: builds the local steps and the `signals` that the daemon's learner gets.
* `disclosure`: filters a trainer's results before the node or a training loop acts on them.
* `dp_sgd`, `budget` and `loop_budget`: make the noisy steps, and account for them.

The guarantees are listed in docs/reference/privacy.md. Importing this package or `disclosure`
does not import torch.
"""
