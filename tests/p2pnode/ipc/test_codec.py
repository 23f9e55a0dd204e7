"""Encoding and decoding of the messages between a node and its trainer."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pnode.config.privacy import Private
from p2pnode.errors import ConfigError, ControlError, DiskError, ErrorCode, NotRunning, P2PNodeError
from p2pnode.ipc import messages as m
from p2pnode.ipc.codec import (
    LENGTH_BYTES,
    decode_answer,
    decode_frame,
    decode_named,
    decode_result,
    describe_failure,
    encode_frame,
    encode_request,
)
from p2pnode.ipc.errors import TrainerError
from p2pnode.node.trainers.child import CrashError
from p2pnode.protocols.api import jobs
from p2pnode.protocols.api.jobs import NoisySteps
from p2pnode.protocols.api.refit import (
    FittedLayer,
    ModelCut,
    RefitObstacle,
    RefitOutcome,
    RefitReport,
)
from p2pnode.protocols.api.setup import Setup
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.protocols.wire.merkle import Digest
from tests.support.errors import raises

ONE = Digest(b"1" * 32)
ME = log_id(PeerId(b"m" * 32), 0)
ENTRIES = (EntryRange(ME, 3, b"abc"),)
VECTOR = (PrefixHash(ME, 256, b"c" * 32),)
SAVED = jobs.SumSaved(ONE, 4, leaves=(b"l" * 32,))
SETUP = Setup(optimizer="SGD", rate=0.1, input_scale=2.0)

EXCHANGES: list[tuple[jobs.Request[Any], Any]] = [
    (
        m.Start(
            m.TrainerSettings("digits", alpha=1, resume=Path("/r"), swarm=b"s"),
            Path("/b"),
            ("/x",),
            (Path("/b/1"), 7),
        ),
        m.Ready(
            schema_digest=b"s",
            size=4,
            size_max=4,
            parameters=1,
            samples=10,
            batch_size=2,
            device="cpu",
            digest=ONE,
            leaves=(b"l" * 32,),
            steps=0,
            code="log",
            warnings=("a", "b"),
        ),
    ),
    (
        m.Start(m.TrainerSettings("digits"), Path("/b")),
        m.Ready(
            schema_digest=b"s",
            size=4,
            size_max=4,
            parameters=1,
            samples=10,
            batch_size=2,
            device="cpu",
            digest=ONE,
            leaves=(),
            steps=0,
        ),
    ),
    (m.FitsRun(Path("/run")), True),
    (m.PrepareRun(Path("/run"), Path("/c")), None),
    (m.Interrupt(), None),
    (
        m.Start(m.TrainerSettings("digits", private=Private(8, 5)), Path("/b")),
        m.Ready(
            schema_digest=b"s",
            size=4,
            size_max=4,
            parameters=1,
            samples=10,
            batch_size=2,
            device="cpu",
            digest=ONE,
            leaves=(),
            steps=0,
        ),
    ),
    (
        jobs.TrainModel(3),
        jobs.ModelTrained(
            ONE,
            4,
            3,
            0.0,
            spent=jobs.PrivacySpent((NoisySteps(1.5, 0.25, 3),), 0.5, 8, 1e-5, False),
        ),
    ),
    (
        jobs.TrainModel(20),
        jobs.ModelTrained(ONE, 4, 20, float("inf"), seconds=0.5, write_error="full"),
    ),
    (
        jobs.Merge(1.0, (jobs.MergeInput(ONE, 2.0),)),
        jobs.Merged(ONE, 4, True, (ONE,), ((ONE, "why"),), 1.0, distance=0.5),
    ),
    (m.EvaluateModel(), m.Evaluation(1.0, None, 0.5, 3, 0.1)),
    (m.WriteCheckpoint(Path("/c"), {"age": "3"}), m.CheckpointResult(b"s", 4, 20, ("a",))),
    (m.SaveModel(Path("/c"), {}), None),
    (m.ReadWeights(), b"tensors"),
    (m.UseStatistics(jobs.PooledStatistics(b"values")), None),
    (m.Predict(b"inputs"), b"outputs"),
    (m.ReadSamples(12), m.SamplesRead(stored=12, samples=10, steps=3, setup=SETUP)),
    (m.DescribeLackOfProgress(), "a note"),
    (jobs.TakeSteps(3, 1), jobs.StepsTaken(3, b"a", 1.0, strides=jobs.Strides(latest=0.5))),
    (jobs.TakeSteps(3, 4), jobs.StepsTaken(3, b"abcd", 1.0, 0.1)),
    (jobs.TakeSteps(3, 1), jobs.StepsTaken(3, b"a", 1.0, 0.1, verdict=jobs.Verdict.BAD)),
    (jobs.Apply(ENTRIES, forget=(ME,)), jobs.Applied()),
    (jobs.Fingerprint(), jobs.Fingerprinted(b"f" * 16)),
    (jobs.SaveSum(VECTOR), SAVED),
    (jobs.Inspect(ONE), jobs.Inspected(VECTOR, jobs.Verdict.SUSPECT, "worse")),
    (jobs.Adopt(ONE, keep=0.5, probation_rounds=8), jobs.Adopted()),
    (
        jobs.MeasureLayer(cut=ModelCut(position=3, is_copied=True), layer=b"id", question=b"q"),
        jobs.LayerMeasured(sums=b"s", layer=b"id", obstacle=RefitObstacle.NONE),
    ),
    (
        jobs.SolveLayer(b"s"),
        jobs.LayerSolved(report=RefitReport(RefitOutcome.NO_GAIN, 2, 9, 9, (1,))),
    ),
    (
        jobs.UseLayer(FittedLayer("weight", "bias", bytes(8)), ModelCut(position=0)),
        jobs.LayerUsed(),
    ),
    (m.RestoreSum(ONE, ((ME, 5),)), m.RestoreResult(SAVED)),
    (m.RebuildSum(Path("/checkpoint"), VECTOR), SAVED),
    (m.RestoreSum(None, (), discard_progress=True), m.RestoreResult(None)),
]


def decode_request(data: bytes) -> jobs.Request[Any]:
    name, fields = decode_frame(data)
    return decode_named(name, fields, m.REQUESTS)


@pytest.mark.parametrize(("request_", "result"), EXCHANGES, ids=lambda value: type(value).__name__)
def test_requests_and_results_round_trip(request_: jobs.Request[Any], result: Any) -> None:
    assert decode_request(encode_request(request_)[LENGTH_BYTES:]) == request_
    [_, data] = decode_frame(encode_frame(["done", result])[LENGTH_BYTES:])
    assert decode_result(request_, data) == result


def test_round_trips_cover_every_request() -> None:
    assert {type(request) for request, _ in EXCHANGES} == set(m.REQUESTS)


@pytest.mark.parametrize(
    ("items", "culprit"),
    [
        (["Trane", {}], "Trane"),
        (["ReadSamples", {}], "added"),
        (["ReadSamples", {"added": "3"}], "added"),
        (["SaveModel", {"path": 3, "metadata": {}}], "path"),
        (["RestoreSum", {"ledger_checkpoint": "YWJj", "ends": []}], "ledger_checkpoint"),
    ],
)
def test_malformed_request_is_refused(items: list[Any], culprit: str) -> None:
    with pytest.raises(ValueError, match=culprit):
        decode_request(encode_frame(items)[LENGTH_BYTES:])


@pytest.mark.parametrize("data", [None, 3, [b"d", 4], {"digest": b"d"}])
def test_malformed_result_is_a_crash(data: object) -> None:
    with pytest.raises(CrashError):
        decode_answer(jobs.TrainModel(1), ["done", data], CrashError)


def test_relative_paths_and_numpy_scalars_are_sent_as_plain_values() -> None:
    frame = encode_frame([Path("a"), np.float64(0.5), np.str_("cat")])
    assert decode_frame(frame[LENGTH_BYTES:]) == [str(Path.cwd() / "a"), 0.5, "cat"]


def received(error: BaseException) -> list[Any]:
    return decode_frame(encode_frame(describe_failure(error))[LENGTH_BYTES:])


@pytest.mark.parametrize(
    "error",
    [
        ConfigError("text", code=ErrorCode.UNSUITABLE_MODE, subject="share"),
        DiskError("text", subject="/data"),
        NotRunning("text"),
        ControlError("text", code=ErrorCode.REQUEST_FAILED),
        TrainerError("text", code=ErrorCode.TRAINER_STOPPED),
    ],
)
def test_failure_keeps_its_type_code_and_subject(error: P2PNodeError) -> None:
    with raises(error.code) as caught:
        decode_answer(jobs.TrainModel(1), received(error), CrashError)
    assert type(caught.value) is type(error)
    assert caught.value.subject == error.subject
    assert str(caught.value) == "text"


def test_unexpected_exception_is_a_crash() -> None:
    with pytest.raises(CrashError, match="KeyError: 42"):
        decode_answer(jobs.TrainModel(1), received(KeyError(42)), CrashError)
