"""In-network aggregation: a large open-ended run adds up its updates on their way to one member.

If every member publishes, every member receives one update of each. Here only the *aggregator*
publishes. It polls the overlay, and the members' updates return to it as a *convergecast*: each
adds its children's *parts* to its own, and sends one part to its parent. So a member's traffic does
not depend on the size of the swarm. The sum enters the ledger as ordinary entries of the
aggregator.

| Module | Question |
|---|---|
| `member` | Does this member aggregate, and what does it do with a poll? Begin here. |
| `election` | Whose polls does it follow, and when does it claim the role? |
| `aggregator` | When does the aggregator poll, and when does aggregation begin and end? |
| `convergecast` | For whom does a member wait, and what does it send to its parent? |
| `carry` | How are parts added up, and compressed again? |
| `totals` | What do members know of each other, without each other's headers? |
| `variates` | Have members with a control variate gone? |

Sources: Chang 1982 (echo algorithms); Madden et al. 2002 (TAG); sparse incremental
aggregation, arXiv 2407.18200; Tang et al. 2019 (DoubleSqueeze), arXiv 1905.05957.
"""
