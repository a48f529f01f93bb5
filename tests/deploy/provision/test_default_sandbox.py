"""`--etc DIR --delete` resets the default sandbox, and never gives an older cluster the wider one of new clusters."""

import pytest

from manor.deploy.provision import on_node
from manor.deploy.provision.default_sandbox import SANDBOX
from manor.deploy.provision.key_files import generate_identity
from manor.deploy.provision.planning import etc_for_new_node
from manor.deploy.provision.record import Settings
from manor.lithos.process_config import DEFAULT_SANDBOX_TEXT, SET_ID_LINE

CURRENT = DEFAULT_SANDBOX_TEXT.encode()
WITHOUT_SET_ID = CURRENT.replace(SET_ID_LINE.encode(), b"")
EARLIER = (
    WITHOUT_SET_ID[: WITHOUT_SET_ID.index(b"# Every port")]
    + b"allow-published-ports: [80, 443, 1024-32767]\n"
    + CURRENT[CURRENT.index(b"secrets-private-key") :]
)
EDIT = b"capabilities: [SYS_PTRACE]\n"


@pytest.mark.parametrize("default", [EARLIER, WITHOUT_SET_ID, CURRENT], ids=["earlier", "no-set-id", "current"])
def test_members_and_new_nodes_get_their_clusters_default(tmp_path, default):
    own = {"lithos/sandboxes/shop.yaml": (b"", False)}
    (tmp_path / "lithos").mkdir()
    (tmp_path / SANDBOX).write_bytes(default + EDIT)
    request = on_node.Request(
        cluster_key="",
        tokens="",
        keys={},
        options={},
        etc=own,
        delete=True,
        check_only=False,
        default_sandbox_key=generate_identity(),
    )
    on_node.replace_etc(request, on_node.Result(), tmp_path)
    assert (tmp_path / SANDBOX).read_bytes() == default

    member = {SANDBOX: (default + EDIT, False)}
    copied = etc_for_new_node(Settings(default_sandbox=True), own, member, delete=True)
    assert copied == own | {SANDBOX: (default, False)}


def test_a_new_node_gets_the_sandboxes_if_only_another_tools_files_are_deleted():
    own = {"cantal/own.yaml": (b"", False)}
    member = {SANDBOX: (EARLIER + EDIT, False), "lithos/sandboxes/shop.yaml": (b"", False)}
    assert etc_for_new_node(Settings(default_sandbox=True), own, member, delete=True) == member | own
