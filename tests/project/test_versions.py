"""The wire format never changes without its version. For files, see `test_stored_formats`."""

from hashlib import sha256

from p2pnode.protocols.wire.codec import VERSION
from p2pnode.protocols.wire.messages import MESSAGES
from tests import golden
from tests.golden.shapes import field_counts

# Add a line for each new version. Replace one only if no node sends or accepts anything else than
# before, as after a further example in `tests.golden`.
FINGERPRINTS = {
    2: "96b51355a8d177cc",
    3: "7a98ae225c8b6ecc",
    4: "ed6d1d92e02c9de7",
    5: "1fec28ef962c5e34",
    6: "edb3ad29887dc5c7",
    7: "b9a1caf0fa6b45ea",
    8: "aebbab63fdc510ca",
    9: "9dd3f22a108be23b",
}

# Other tests compare these files with the code.
EXAMPLES = ("frames.txt", "payloads.txt", "downloads.txt", "ledgers.txt", "directions.txt")
RECORDS = (
    golden.Admission,
    golden.Ban,
    golden.LabelRecord,
    golden.MeasuredPart,
    golden.Presence,
    golden.ProgressRecord,
    golden.ResultBody,
    golden.SetupRecord,
    golden.StatisticsPart,
)


def test_the_wire_format_is_that_of_its_version() -> None:
    types = [*(MESSAGES[number] for number in sorted(MESSAGES)), *RECORDS]
    counts = [list(field_counts(each)) for each in types]
    examples = [golden.FILE.with_name(name).read_text("utf-8") for name in EXAMPLES]
    fingerprint = sha256(repr((counts, examples)).encode()).hexdigest()[:16]
    assert FINGERPRINTS.get(VERSION) == fingerprint, (
        "the wire format has changed: raise VERSION in protocols/wire/codec.py, run "
        "`python -m tools.golden` and `python -m tools.snapshots`, and add the new fingerprint"
    )
