"""Draw the faults of `swarm.toml` from a seed.

Each seed enables a random subset of faults, with random severity. Tests that omit features find
more bugs than tests that enable everything (Groce et al. 2012, *Swarm Testing*; TigerBeetle's
VOPR). Every drawn fault is recoverable. In particular, bootstrap nodes always return, because a
node that has lost its state knows no other address.
"""

from collections.abc import Callable
from random import Random

from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.keys import OFF_S_MIN, Values
from tests.fuzzer.partitions import SHAPES

MODE_WEIGHTS = {"sparse": 0.6, "scalars": 0.2, "models": 0.2}

# A round of `sparse` has ten steps, which then fill the scenario's `cycle_s`. A node answers a
# conflict between two rounds, so even a slow node's round must be short compared with `quiet_s`.
SPARSE_STEP_S = 0.25
SPARSE_SLOW_FACTOR_MAX = 3.0

# Most seeds get a ledger so small that it is compacted every few rounds, and that a node which was
# away needs a checkpoint. Some of them also get a table so small that logs are forgotten.
SMALL_LEDGER_SHARE = 0.85
SMALL_LEDGER_ROUNDS = (3, 8)  # Of all nodes. A third to two thirds of them are kept.
BATCH_MEMORY_BYTES = 520  # In `swarm.toml`.
SMALL_TABLE_SHARE = 0.4
SMALL_TABLE_LOGS = 2  # Per node.

# Some seeds in `sparse` mode are planned runs. Without faults, such a run would end during the
# time with faults, or soon after it.
PLANNED_SHARE = 0.25
PLANNED_RUN_S = (8.0, 35.0)
LONGEST_PLANS = (12, 24, 48)  # So short that each step is a round.
PATIENCES_S = (0.0, 8.0, 60.0, 60.0)
PLANNED_HEAL_S = 500.0  # A member that still waits after this time counts as waiting forever.

# Some of the others add their updates up in the network, from this many members on.
AGGREGATING_SHARE = 0.4
AGGREGATION_MEMBERS = (2, 3, 4)

# Each group of keys has a probability and a function that draws its values. The ranges are from
# the test catalog (M4, M7, M11), scaled down to runs of a minute.
Draw = Callable[[Random, float], Values]
FAULT_GROUPS: tuple[tuple[float, Draw], ...] = (
    (0.5, lambda r, end: {"loss": r.uniform(0, 0.3)}),
    (0.4, lambda r, end: {"duplicate": r.uniform(0, 0.5), "reorder_s": r.uniform(0, 5)}),
    (0.3, lambda r, end: {"reorder": r.uniform(0, 0.3), "reorder_s": r.uniform(0, 5)}),
    (0.3, lambda r, end: {"spike_per_minute": r.uniform(0, 4), "spike_s": r.uniform(0.1, 3)}),
    (0.3, lambda r, end: {"clog_per_minute": r.uniform(1, 6), "clog_s": r.uniform(1, 8)}),
    (0.2, lambda r, end: {"bandwidth_low": 10 ** r.uniform(-3, 0)}),
    (0.3, lambda r, end: {"link_breaks_per_minute": r.uniform(0, 6)}),
    (
        0.4,
        lambda r, end: {
            "crash_per_minute": r.uniform(0.2, 3),
            "crash_s": r.uniform(0.5, 15),
            "torn_share": r.random(),
        },
    ),
    (0.3, lambda r, end: {"pause_per_minute": r.uniform(0.2, 2), "pause_s": r.uniform(1, 15)}),
    (
        0.3,
        lambda r, end: {"disk_full_per_minute": r.uniform(0.2, 2), "disk_full_s": r.uniform(1, 15)},
    ),
    (
        0.2,
        lambda r, end: {
            "slow_share": r.uniform(0.1, 0.4),
            "slow_factor": r.uniform(2, 20),
            "slow_ms": r.uniform(0, 500),
        },
    ),
    (0.3, lambda r, end: {"leave_per_minute": r.uniform(0, 0.8), "return_s": r.choice([0, 5, 15])}),
    (0.2, lambda r, end: {"join_per_minute": r.uniform(0, 0.5)}),
    (0.1, lambda r, end: {"flash_crowd": r.randrange(2, 6), "flash_s": r.uniform(0, end)}),
    (0.2, lambda r, end: {"on_share": r.uniform(0.4, 0.9), "on_s": r.uniform(5, 20)}),
    (0.1, lambda r, end: {"battery_steps": r.randrange(20, 80), "charge_s": r.uniform(5, 20)}),
    # A late meeting.
    (
        0.25,
        lambda r, end: {"islands": r.choice([2, 2, 3]), "islands_until_s": r.uniform(end / 5, end)},
    ),
    # A long absence, for at least half of the time with faults.
    (
        0.35,
        lambda r, end: {
            "absent": r.uniform(0.2, 0.6),
            "absent_s": (start := r.uniform(end / 8, end / 2)),
            "absent_for_s": max(OFF_S_MIN, r.uniform(end / 2, end - start)),
        },
    ),
    # A mass departure.
    (
        0.15,
        lambda r, end: {
            "gone": r.uniform(0.55, 0.9),
            "gone_s": r.uniform(end / 8, end),
            "gone_per_minute": 100,
        },
    ),
    # New identities.
    (0.15, lambda r, end: {"replace_s": r.uniform(end / 3, end)}),
    (
        0.4,
        lambda r, end: {
            "partition_shape": r.choice(SHAPES),
            "partition_s": (start := r.uniform(0, end / 2)),
            "partition_for_s": r.uniform(1, end - start),
            "flap_s": r.uniform(1, 10),
        },
    ),
)


def draw_faults(seed: int, seconds: float, heal_s: float, mode: str = "") -> Values:
    """Return the keys that `seed` draws, for a run whose faults end `heal_s` before `seconds`.

    The seed also draws the mode, unless one is given. With model gossip, islands get twice as long
    to heal, because separately trained models approach each other in bounded steps, over ten or
    more rounds.
    """
    randomness = World(seed).randomness("swarm")
    [drawn_mode] = randomness.choices(list(MODE_WEIGHTS), list(MODE_WEIGHTS.values()))
    values: Values = {"mode": mode or drawn_mode}
    values["nodes"] = randomness.randrange(3, 7)
    values["bootstraps"] = randomness.choice([1, 1, 2])
    values["checkpoint_every_s"] = randomness.choice([2.0, 5.0, 10.0])
    for probability, draw in FAULT_GROUPS:
        if randomness.random() < probability:
            values |= draw(randomness, seconds - heal_s)
    if values["mode"] in ("sparse", "scalars"):
        values |= _draw_ledger_keys(randomness, values)
    elif "islands" in values:
        values |= {"seconds": seconds + heal_s, "heal_s": 2 * heal_s}
    return values


def draw_aggregation(seed: int) -> Values:
    """Return the limits with which an open-ended run in `sparse` mode may aggregate, if any."""
    randomness = World(seed).randomness("aggregation")
    if randomness.random() >= AGGREGATING_SHARE:
        return {}
    return {"aggregation_members_min": randomness.choice(AGGREGATION_MEMBERS)}


def draws_plans(seed: int) -> bool:
    """Return True if a seed in `sparse` mode is a planned run by default."""
    return World(seed).randomness("is planned").random() < PLANNED_SHARE


def draw_plans(seed: int, faults_s: float) -> Values:
    """Return the keys that make a planned run of a scenario whose faults last `faults_s`."""
    randomness = World(seed).randomness("plans")
    longest = randomness.choice(LONGEST_PLANS)
    cycle_s = randomness.uniform(*PLANNED_RUN_S) / longest
    return {
        "steps": [longest, *(randomness.randint(longest // 3, longest) for _ in range(2))],
        "patience_s": randomness.choice(PATIENCES_S),
        "slowness": [randomness.uniform(0.5, 2) for _ in range(4)],
        "cycle_s": cycle_s,
        "step_s": cycle_s / 2,
        "seconds": faults_s + PLANNED_HEAL_S,
        "heal_s": PLANNED_HEAL_S,
        "quiet_s": 0.0,
        "min_members": randomness.choice((1, 2)),
    }


def _draw_ledger_keys(randomness: Random, drawn: Values) -> Values:
    values: Values = {}
    if randomness.random() < 0.2:
        values[randomness.choice(["equivocators", "garblers"])] = 1
    if randomness.random() < SMALL_LEDGER_SHARE:
        batches = drawn["nodes"] * randomness.randint(*SMALL_LEDGER_ROUNDS)
        values["limits"] = {"ledger_bytes_max": batches * BATCH_MEMORY_BYTES}
        if randomness.random() < SMALL_TABLE_SHARE:
            # A table supports half as many concurrent members as it has logs.
            newcomers = drawn.get("flash_crowd", 0) + (2 if "join_per_minute" in drawn else 0)
            values["limits"]["ledger_logs_max"] = (drawn["nodes"] + newcomers) * SMALL_TABLE_LOGS
    if drawn["mode"] == "sparse":
        values["step_s"] = SPARSE_STEP_S
        values["alpha"] = randomness.choice([0.0, 0.3])  # Skewed data causes probations.
        if "slow_factor" in drawn:
            values["slow_factor"] = min(drawn["slow_factor"], SPARSE_SLOW_FACTOR_MAX)
    return values
