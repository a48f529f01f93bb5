"""What the commands say about a restore into another project, and what a recovery does about stored variables."""

import pytest

from manor.data.backup import protocol
from manor.data.backup.choice.facts import RestorePlan, RestoreStep
from manor.data.backup.snapshots import FileBackup
from manor.data.volume_operations.quiet_plan import copied_project
from manor.data.volume_operations.recovered_env import choose_env_backup
from manor.deploy.compose.env_entries import split_file
from manor.model.schedule_parts import Schedule
from manor.model.stored_env import EnvBackup, ProjectEnv
from tests.cli.test_env import stored
from tests.cli.test_followed_remedies import Shop
from tests.deploy.client.troubled_nodes import add_backups


@pytest.fixture
def shop(tmp_path, monkeypatch, capsys):
    """A cluster with a backup of the project `store`, and with one of the variables of `shop`."""
    shop = Shop(tmp_path, monkeypatch, capsys)
    add_backups(shop)
    on_node = shop.scripts["backup"]

    def with_variables(node, request):
        if not isinstance(request, protocol.ListEnvBackups | protocol.ReadEnvBackup):
            return on_node(node, request)
        backups = [EnvBackup(id="b0", project=name, cluster="c", revision=1) for name in ("shop", "store")]
        return protocol.Response(env_backups=backups, env=ProjectEnv(entries=split_file(".env", b"A=1", "env")))

    shop.scripts["backup"] = with_variables
    return shop


def test_a_copy_that_is_not_deployed_is_quiet_until_the_printed_command_is_run(shop):
    def source():
        return Schedule(shop.play.schedule).quiet_source("staging")

    assert shop.manor("backup restore store -p staging --dry-run") == 0, shop.output
    command = shop.printed("staging becomes a quiet copy of store: .* until `manor (.*?)`")
    assert source() is None
    assert shop.manor("backup restore store -p staging") == 0, shop.output
    assert source() == "store" and stored(shop, "staging") == {}
    assert shop.manor(f"{command} --dry-run") == 0 and source() == "store"
    assert shop.manor(command) == 0, shop.output
    assert source() is None


@pytest.mark.parametrize(
    ("volume", "copy_of", "is_known", "expected"),
    [
        ("shop/data", "", False, "shop"),
        ("shop/data", "", True, "shop"),
        ("staging/data", "", False, ""),
        ("staging/data", "shop", False, "shop"),
        ("staging/data", "shop", True, ""),
    ],
)
def test_which_restores_make_a_quiet_copy(volume, copy_of, is_known, expected):
    snapshot = FileBackup(id="a", time=1, volume=volume, node="n", cluster="c", method="live", copy_of=copy_of)
    plan = RestorePlan([RestoreStep(volume="staging/data", node="n", snapshot=snapshot, replaces="new")])
    copies = {"staging": {"source": "shop", "is_outbound_allowed": True}} if is_known else {}
    assert copied_project(Schedule({"state": {"_cluster": {"quiet_copies": copies}}}), plan) == expected


def test_a_recovery_brings_the_variables_back_unless_the_cluster_has_had_some(shop):
    assert shop.manor("backup restore shop --dry-run") == 0, shop.output
    assert "shop: .env would be restored" in shop.output and stored(shop, "shop") == {}
    assert shop.manor("backup restore shop") == 0, shop.output
    assert stored(shop, "shop") == {".env": "A=1"}
    assert shop.manor("env remove .env --yes") == 0, shop.output
    assert shop.manor("backup restore shop") == 1 and "no backup of `shop`" in shop.output
    assert stored(shop, "shop") == {}


def test_a_cluster_without_a_repository_is_not_searched_for_variables(shop):
    def without_repository(_node, request):
        assert not isinstance(request, protocol.ListEnvBackups)
        return protocol.Response()

    shop.scripts["backup"] = without_repository
    assert shop.manor("backup restore shop") == 1 and "no backup of `shop`" in shop.output


def test_the_manuals_commands_give_the_variables_to_a_renamed_project(shop):
    for command in ("env restore -p shop --yes", "env pull -p shop --yes", "env push -p staging --yes"):
        assert shop.manor(command) == 0, shop.output
    assert stored(shop, "staging")[".env"] == "A=1"


@pytest.mark.parametrize(
    ("cluster", "at", "expected"),
    [
        ("old-cluster", None, "b"),
        ("old-clus", 15, "a"),
        ("old-cluster", 5, "a"),
        ("staging", None, "c"),
        ("", None, None),
    ],
)
def test_the_variables_come_from_the_cluster_and_the_moment_of_the_data(cluster, at, expected):
    backups = [
        EnvBackup(id=id, project="shop", cluster=origin, revision=revision)
        for id, origin, revision in (("a", "old-cluster", 10), ("b", "old-cluster", 20), ("c", "staging", 30))
    ]
    chosen = choose_env_backup(backups, cluster, at)
    assert (chosen and chosen.id) == expected
