"""What a refit keeps and what it sends, on features that are given."""

from dataclasses import dataclass

import numpy as np
import pytest

from p2pnode.learning.refit.objective import Objective, log_softmax
from p2pnode.learning.refit.records import Records
from p2pnode.learning.refit.solver import Quorum, Solver
from p2pnode.learning.refit.totals import Totals
from p2pnode.protocols.api.refit import EXCHANGES_MAX, RefitOutcome
from p2pnode.protocols.refit.sums import Sums, unpack_coarse


@dataclass
class Blobs:
    """Classes are Gaussians with unit variance, whose best layer is known."""

    classes: int = 6
    features: int = 24
    distance: float = 2.0

    def __post_init__(self):
        self.rng = np.random.default_rng(0)
        means = self.rng.standard_normal((self.classes, self.features))
        self.means = 3 + self.distance * means / np.sqrt(self.features)
        self.best = np.vstack([self.means.T, -np.square(self.means).sum(1) / 2]).astype("f4")

    def draw(self, counts):
        labels = np.repeat(np.arange(self.classes), counts)
        noise = self.rng.standard_normal((len(labels), self.features))
        return (self.means[labels] + noise).astype("f4"), labels

    def biased(self):
        """Return the best layer, with a preference for the first classes."""
        layer = self.best.copy()
        layer[-1] += np.linspace(2, -2, self.classes)
        return layer

    def member(self, layer, counts, *, class_weights=1.0, repeats=1):
        features, labels = (np.repeat(each, repeats, axis=0) for each in self.draw(counts))
        objective = Objective(
            labels=labels,
            class_weights=np.ones(self.classes) * class_weights,
            smoothing=0.0,
            is_verified=True,
        )
        return Records(
            features,
            logits_of(layer, features),
            objective,
            is_validation=np.zeros(len(labels), bool),
            samples=len(labels),
        )

    def disjoint(self, layer, count, members=3):
        owners = np.arange(self.classes) % members
        return [self.member(layer, count * (owners == index)) for index in range(members)]

    def score(self, layer):
        """Return the loss, and the recall of each class."""
        features, labels = self.draw(max(20, 6000 // self.classes))
        logits = logits_of(layer, features)
        loss = -log_softmax(logits)[np.arange(len(labels)), labels].mean()
        return loss, np.bincount(labels, logits.argmax(1) == labels) / np.bincount(labels)


def logits_of(layer, features):
    return features @ layer[:-1] + layer[-1]


def refit(members, layer, *, leave_after=EXCHANGES_MAX, quorum=None):
    """Return the report, the resulting layer, and the bytes that one member has sent."""
    sent = []

    def exchange(change):
        present = members if len(sent) < leave_after else members[:-1]
        packed = [member.measure(change).pack() for member in present]
        sent.append(len(packed[0]))
        first, *others = map(Sums.unpack, packed)
        totals = sum(others, first).pack()
        return Totals.unpack(totals, features=len(layer) - 1, classes=layer.shape[1])

    solver = Solver(
        members[0].fitted, exchange(None), quorum or Quorum(len(members)), has_bias=True
    )
    while question := solver.ask():
        solver.update(exchange(unpack_coarse(question).reshape(layer.shape)))
    report, change = solver.conclude()
    assert len(sent) <= EXCHANGES_MAX
    assert (change is not None) == (report.outcome is RefitOutcome.KEPT)
    return report, layer if change is None else layer + change, sum(sent)


def test_comes_close_to_the_best_layer_although_no_member_has_all_classes():
    blobs = Blobs()
    report, layer, _ = refit(blobs.disjoint(blobs.biased(), 400), blobs.biased())
    assert (report.outcome, report.members) == (RefitOutcome.KEPT, 3)
    assert report.loss_after < report.loss_before
    before, after, best = (blobs.score(each)[0] for each in (blobs.biased(), layer, blobs.best))
    assert after - best < 0.2 * (before - best)


@pytest.mark.parametrize(("features", "count"), [(24, 400), (3000, 15)])
def test_leaves_a_good_layer_alone(features, count):
    blobs = Blobs(features=features)
    report, _, _ = refit(blobs.disjoint(blobs.best, count), blobs.best)
    assert report.outcome is RefitOutcome.NO_GAIN


def test_few_samples_with_thousands_of_features_do_no_harm():
    blobs = Blobs(features=3000)
    _, layer, _ = refit(blobs.disjoint(blobs.biased(), 15), blobs.biased())
    assert blobs.score(layer)[0] < blobs.score(blobs.biased())[0] + 0.03


@pytest.mark.slow
def test_works_at_ten_times_the_usual_classes_and_features():
    blobs = Blobs(classes=100, features=5120, distance=4.0)
    report, layer, _ = refit(blobs.disjoint(blobs.biased(), 25), blobs.biased())
    assert report.outcome in (RefitOutcome.KEPT, RefitOutcome.NO_GAIN)
    assert blobs.score(layer)[0] < blobs.score(blobs.biased())[0] + 0.03


def test_the_sums_of_a_resnet_18_are_smaller_than_one_update():
    blobs = Blobs(classes=10, features=512)
    _, _, sent = refit(blobs.disjoint(blobs.biased(), 200), blobs.biased())
    assert sent < 0.11 * 11_200_000 / 10  # An update has a tenth of a byte for each parameter.


def test_keeps_the_class_weights():
    blobs = Blobs(classes=2)
    members = [blobs.member(blobs.best, 1000, class_weights=[1, 2.5]) for _ in range(2)]
    _, layer, _ = refit(members, blobs.best)
    features, _ = blobs.draw(1000)
    shift = np.diff(logits_of(layer, features) - logits_of(blobs.best, features)).mean()
    assert shift == pytest.approx(np.log(2.5), abs=0.2)


@pytest.mark.parametrize("records", [0, 4, 9])
def test_a_class_with_too_few_records_prevents_the_refit(records):
    blobs = Blobs()
    members = [blobs.member(blobs.biased(), [200] * 5 + [records]) for _ in range(3)]
    report, _, _ = refit(members, blobs.biased())
    assert (report.outcome, report.classes) == (RefitOutcome.LACKS_CLASSES, (5,))


def test_a_rare_class_keeps_its_recall():
    blobs = Blobs()
    members = [blobs.member(blobs.best, [400] * 5 + [20]) for _ in range(2)]
    report, layer, _ = refit(members, blobs.best)
    assert (report.outcome, report.classes) == (RefitOutcome.HARMS_CLASSES, (5,))
    assert np.array_equal(layer, blobs.best)


def test_a_member_that_leaves_with_its_classes_ends_the_refit_with_what_all_have_judged():
    blobs = Blobs()
    members = blobs.disjoint(blobs.biased(), 400)
    report, layer, _ = refit(members, blobs.biased(), leave_after=3)
    assert report.outcome is RefitOutcome.KEPT
    assert blobs.score(layer)[1].min() > blobs.score(blobs.biased())[1].min()


def test_one_member_alone_fits_nothing():
    blobs = Blobs()
    report, _, _ = refit([blobs.member(blobs.biased(), 200)], blobs.biased())
    assert report.outcome is RefitOutcome.LACKS_MEMBERS


@pytest.mark.parametrize(
    ("senders", "quorum", "outcome"),
    [
        (3, Quorum(4), RefitOutcome.LACKS_MEMBERS),
        (9, Quorum(10, samples=6000), RefitOutcome.KEPT),
        (9, Quorum(10, samples=9000), RefitOutcome.LACKS_MEMBERS),
        (8, Quorum(10), RefitOutcome.LACKS_MEMBERS),
    ],
)
def test_only_a_large_swarm_may_lack_a_member_and_only_a_small_one(senders, quorum, outcome):
    blobs = Blobs()
    members = [blobs.member(blobs.biased(), 100) for _ in range(senders)]
    report, _, _ = refit(members, blobs.biased(), quorum=quorum)
    assert (report.outcome, report.members) == (outcome, senders)


def test_sums_for_a_layer_of_another_size_are_refused():
    blobs = Blobs()
    packed = blobs.member(blobs.best, 100).measure(blobs.best).pack()
    with pytest.raises(ValueError, match="fit no layer"):
        Totals.unpack(packed, features=blobs.features + 1, classes=blobs.classes)


@pytest.mark.parametrize("repeats", [1, 10])
def test_sends_nothing_of_a_class_with_four_records(repeats):
    blobs = Blobs()
    member = blobs.member(blobs.best, [50, 4, 0, 0, 0, 0], repeats=repeats)
    totals = member.measure(None)
    assert set(member.fitted.labels) == {0}
    assert totals.weights[1] == totals.held_out_weights[1] == 0
    assert not totals.class_sums[:, 1].any()


def test_a_leader_that_singles_out_a_record_gets_less_of_it_than_of_a_mean_of_five():
    blobs = Blobs(features=512)
    member = blobs.member(blobs.best, [100, 0, 0, 0, 0, 0])
    features = member.fitted.features
    center = features.mean(0)
    target = features[0] - center
    change = np.zeros_like(blobs.best)  # The layer is then wrong only about the target.
    change[:-1, 1] = target
    change[-1] = [100, -center @ target - 200, 0, 0, 0, 0]
    gradient = member.measure(change).gradient[:, 1]
    assert gradient[-1] == pytest.approx(member.fitted.weights[0])
    guess = gradient[:-1] / gradient[-1] - center
    cosine = guess @ target / np.linalg.norm(guess) / np.linalg.norm(target)
    assert cosine < 0.1 + 5**-0.5
