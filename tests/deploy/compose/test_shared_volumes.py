"""A deployment stops before it creates an empty volume where Docker would mount another project's."""

import pytest

from tests.deploy.compose.test_early_notices import cluster, prepare  # noqa: F401


@pytest.fixture
def check(cluster, tmp_path):  # noqa: F811
    def check(declaration, *pinned, mounts="['media:/data']"):
        service = f"{{image: 'oci:image', volumes: {mounts}, x-manor: {{keep-image-volumes: false}}}}"
        (tmp_path / "compose.yaml").write_text(f"services: {{web: {service}}}\nvolumes:\n  media:\n    {declaration}\n")
        pins = {key: {"host": "node1", "ts": 1, "exists": True} for key in pinned}
        cluster.responses["/v1/schedule"] = {"data": {"state": {"_cluster": {"volumes": pins}}}}
        return prepare(cluster, {})

    return check


def test_the_hazard_names_the_other_volume_and_the_line(check):
    place, _, text = check("name: photos", "blog/photos").partition(": the volume ")
    assert place.startswith("hazard: compose.yaml:4:")
    assert text == (
        "`photos` would start empty, because projects cannot share `blog/photos`, which has that name;"
        " give it a `name` of its own or remove `name`; to share the data, put the services into one project"
    )


@pytest.mark.parametrize(
    ("declaration", "pinned", "other"),
    [
        ("name: media", "blog/media", "blog/media"),
        ("name: blog_uploads", "blog/uploads", "blog/uploads"),
        ("name: photos", "blog/photos@node1", "blog/photos"),
        ("", "blog/shop_media", "blog/shop_media"),
    ],
)
def test_names_are_compared_as_docker_has_them(check, declaration, pinned, other):
    text = check(declaration, pinned)
    assert f"cannot share `{other}`" in text
    assert ("remove `name`" in text) is bool(declaration)


@pytest.mark.parametrize(
    ("declaration", "pinned"),
    [
        ("name: own", ["blog/photos"]),
        ("", ["blog/media"]),
        ("name: photos", ["blog/photos", "shop/photos"]),
        ("name: photos", ["blog/photos", "shop/photos@node1"]),
    ],
)
def test_a_name_of_its_own_or_an_existing_volume_is_no_hazard(check, declaration, pinned):
    assert check(declaration, *pinned) == ""


def test_a_volume_that_nothing_mounts_is_no_hazard(check):
    assert check("name: photos", "blog/photos", mounts="[]") == ""
