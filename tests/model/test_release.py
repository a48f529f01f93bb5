"""A release is decoded leniently, and stored again with everything that was not understood."""

import copy

import pytest
from msgspec.structs import replace

from manor.model.release import ReleaseSpec
from manor.model.versions import read_releases
from manor.model.volumes.mounts import VolumeMount

NEWER = {
    "future": [1, {"a": None}],
    "commands": {},
    "origin": {"deployer": "ann", "deployed_at": 1, "signature": "s"},
    "daemons": {
        "db": {"image": "i", "gpu": 1, "seeds": "a user's own", "volume_mounts": {"/d": {"volume": "d", "quota": 5}}},
        "broken": None,
    },
}


@pytest.mark.parametrize("document", [NEWER, {}, {"daemons": [], "role": 7, "project": "ours", "decoded_from": {}}])
def test_what_was_read_is_stored_as_it_was(document):
    assert ReleaseSpec.read(document).document == document
    assert bool(ReleaseSpec.read(document)) == bool(document)


def test_a_value_of_another_shape_hides_nothing_else():
    db = ReleaseSpec.read(NEWER).daemons["db"]
    assert (db.image, db.seeds, db.volume_mounts) == ("i", {}, {"/d": VolumeMount(volume="d")})


def test_a_change_keeps_the_unknown_fields_around_it():
    original = copy.deepcopy(NEWER)
    spec = ReleaseSpec.read(original)
    mounts = {"/d": VolumeMount(volume="d", databases=("/d/pg",))}
    spec = spec.map_services(lambda _, record: replace(record, volume_mounts=mounts, patient=False))
    spec = replace(spec, origin=replace(spec.origin, deployer="bob"))

    expected = copy.deepcopy(NEWER)
    expected["origin"]["deployer"] = "bob"
    expected["daemons"]["db"]["patient"] = False
    expected["daemons"]["db"]["volume_mounts"]["/d"]["databases"] = ["/d/pg"]
    assert spec.document == expected
    assert original == NEWER


def test_a_users_own_keys_do_not_keep_a_release_from_running():
    document = {"project": "ours", "origin": 7, "daemons": {"db": {"image": "i", "source": [1], "patient": True}}}
    release = read_releases({"v1": document}).usable["v1"]
    assert (release.project, release.daemons["db"].patient, release.images) == (None, True, ["i"])


@pytest.mark.parametrize(
    ("service", "problem"),
    [
        ({}, "missing required field `image`"),
        (None, "Expected `object`, got `null`"),
        ({"image": "i", "config": None}, "got `null` - at `$.daemons[...].config`"),
        ({"image": "i", "source": 1, "named_volumes": "data"}, "got `str` - at `$.daemons[...].named_volumes`"),
    ],
)
def test_the_scheduler_refuses_a_release_that_it_would_have_to_guess_at(service, problem):
    document = {"daemons": {"db": service}}
    assert problem in read_releases({"v1": document}).bad["v1"]
    assert ReleaseSpec.read(document).runnable is None
