"""The tests that cover a change, for `make test-changed`."""

from tests.stages.inputs import is_product
from tests.stages.table import is_below

_DEPLOYMENTS = "deploy/compose docs/test_getting_started.py sequences/test_sequences.py system/test_services.py"
_UPGRADES = "system/test_upgrade.py system/test_upgrade_compose.py system/test_upgrade_traffic.py"
_NODES = "cli system/test_nodes.py system/test_administrators.py system/test_servers.py system/test_public_network.py"
_DEMO_NODES = "system/test_demo.py system/test_nodes.py"
_DATA = "cli data restores sequences system/test_nodes.py"
_CONTAINERS = f"lithos deploy/compose machines/test_quick.py system/test_services.py {_UPGRADES}"

# A folder of src/manor -> the tests that cover it besides its own directory in tests/. The deepest folder counts.
# Those that nearly everything uses, such as host/kernel and config, are left out, so they select all tests.
PACKAGES = {
    "cantal": "verwalter/health web system/test_demo.py",
    "cli": f"{_DEPLOYMENTS} {_NODES} data/backup deploy/deployment portable restores",
    "cli/demo": "docs/test_tutorial.py system web",
    "data": _DATA,
    "data/backup": "data/rehearsal restores",
    "data/rehearsal": "host/databases",
    "data/storage": "machines/test_storage.py",
    "deploy/node_builds": "deploy/deployment docs/test_getting_started.py vagga/dockerfiles/test_recorded_cases.py",
    "deploy/compose": f"{_DEPLOYMENTS} system/test_upgrade_compose.py vagga/dockerfiles/test_compose_access.py",
    "deploy/deployment": f"{_DEPLOYMENTS} {_UPGRADES} deploy/node_builds deploy/client cli data/rehearsal docs",
    "deploy/packaging": f"{_UPGRADES} future machines/test_quick.py",
    "deploy/provision": f"{_NODES} {_UPGRADES} future",
    "host/ceph": "data/storage machines/test_storage.py",
    "host/container": f"{_CONTAINERS} machines vagga",
    "host/databases": f"{_DATA} deploy/compose lithos verwalter/render",
    "host/volumes": _DATA,
    "image_delivery": f"{_DEPLOYMENTS} {_UPGRADES} system/test_layered_images.py",
    "ingress": f"{_DEPLOYMENTS} {_UPGRADES} {_DEMO_NODES} verwalter/certificates",
    "lithos": f"{_CONTAINERS} data/backup sequences system/test_service_network.py",
    "model/rehearsal": "data/rehearsal",
    "model/volumes": _DATA,
    "vagga": "deploy/node_builds deploy/compose docs",
    "verwalter": f"{_DEPLOYMENTS} {_UPGRADES} chaos compatibility docs ingress model {_DEMO_NODES} web",
}
OTHER_PATHS = {
    "examples": "deploy/compose docs system/test_demo.py vagga/test_examples.py",
    "packaging": f"deploy/packaging {_UPGRADES} machines",
    "web": "web",
}


def covering_tests(checkout, changed_paths):
    """Return the test files that cover these paths; all of them if the table lacks one."""
    if unlisted_paths(changed_paths):
        return checkout.tests
    prefixes = [f"tests/{name}" for path in filter(is_product, changed_paths) for name in _row_of(path).split()]
    return {test for test in checkout.tests if is_below(test, prefixes) or checkout.test_code(test) & changed_paths}


def unlisted_paths(changed_paths):
    return sorted(path for path in changed_paths if is_product(path) and _row_of(path) is None)


def _row_of(path):
    if not path.startswith("src/manor/"):
        return OTHER_PATHS.get(path.partition("/")[0])
    folders = [folder for folder in PACKAGES if is_below(path, [f"src/manor/{folder}"])]
    return f"{max(folders)} {PACKAGES[max(folders)]}" if folders else None
