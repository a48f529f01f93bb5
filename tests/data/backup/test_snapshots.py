"""Each kind of backup keeps the JSON and the tags of 1.1.0. The code of that release has written the samples."""

import json
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest

from manor.data.backup.continuous.repository import BASE_TAG, INCREMENT_TAG, continuous_among
from manor.data.backup.protocol import Response
from manor.data.backup.restic import BACKUP_TAG, Listed, backups_among, tags_of
from manor.data.backup.snapshots import SnapshotRecord

SAMPLES = json.loads(Path(__file__).with_name("snapshots_of_1_1_0.json").read_text())
BY_KIND = {sample["kind"]: sample["json"] for sample in SAMPLES}


def as_json(value):
    return json.loads(msgspec.json.encode(value))


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: sample["kind"])
def test_a_backup_is_read_as_its_kind_and_sent_unchanged(sample):
    snapshot = msgspec.convert(sample["json"], SnapshotRecord).parse()
    assert type(snapshot).__name__ == sample["kind"]
    assert as_json(snapshot.record()) == sample["json"]


@pytest.mark.parametrize("sample", [sample for sample in SAMPLES if sample["tags"]], ids=lambda sample: sample["kind"])
def test_a_backup_is_listed_from_its_tags_and_tagged_alike(sample):
    stored = sample["json"]
    tag = {"BaseBackup": BASE_TAG, "IncrementBackup": INCREMENT_TAG}.get(sample["kind"], BACKUP_TAG)
    time = datetime.fromtimestamp(stored["time"] / 1000, UTC)
    listed = [Listed(stored["id"], time, stored["node"], [tag, *sample["tags"][1:]])]
    continuous = continuous_among(listed)
    [snapshot] = [*backups_among(listed), *continuous.bases, *continuous.increments]
    assert (type(snapshot).__name__, as_json(snapshot.record())) == (sample["kind"], stored)
    assert tags_of(snapshot.record()) == sample["tags"]


def test_the_backup_of_a_quiet_copy_names_the_copied_project():
    record = msgspec.convert(BY_KIND["FileBackup"] | {"copy_of": "shop"}, SnapshotRecord)
    [snapshot] = backups_among([Listed(record.id, datetime.now(UTC), record.node, tags_of(record))])
    assert snapshot.copy_of == "shop"


def test_a_listing_keeps_its_keys():
    continuous = {
        "pieces": [],
        "bases": [BY_KIND["BaseBackup"]],
        "increments": [BY_KIND["IncrementBackup"]],
        "settings": [],
    }
    response = msgspec.convert({"snapshots": [BY_KIND["DumpBackup"]], "continuous": continuous}, Response)
    assert (response.snapshots[0].service, response.continuous.increments[0].gap_since) == ("db", 1767225000000)
    assert as_json(response.continuous.record()) == as_json(response)["continuous"] == continuous
    assert as_json(response)["snapshots"] == [BY_KIND["DumpBackup"]]
