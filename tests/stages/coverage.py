"""The tests that cover a change, for `make test-changed`."""

from tests.stages.inputs import is_product
from tests.stages.table import is_below

_DEPLOYMENTS = "compose docs/test_getting_started.py sequences/test_sequences.py system/test_services.py"
_UPGRADES = "system/test_upgrade.py system/test_upgrade_compose.py system/test_upgrade_traffic.py"
_NODES = "cli system/test_nodes.py system/test_administrators.py system/test_servers.py system/test_public_network.py"
_DEMO_NODES = "system/test_demo.py system/test_nodes.py"
_DATA = "backup cli restores sequences storage system/test_nodes.py volume_operations"
_CONTAINERS = f"lithos compose machines/test_quick.py system/test_services.py {_UPGRADES}"

# A package of src/manor -> the tests that cover it besides its own directory in tests/.
# Those that nearly everything uses, such as kernel and config, are left out, so they select all tests.
PACKAGES = {
    "backup": "restores",
    "builder": "deployment docs/test_getting_started.py vagga/dockerfiles/test_recorded_cases.py",
    "cantal": "verwalter/health web system/test_demo.py",
    "ceph": "storage machines/test_storage.py",
    "cli": f"{_DEPLOYMENTS} {_NODES} backup deployment portable restores",
    "compose": f"{_DEPLOYMENTS} system/test_upgrade_compose.py vagga/dockerfiles/test_compose_access.py",
    "container": f"{_CONTAINERS} machines vagga",
    "databases": f"{_DATA} compose lithos verwalter/render",
    "delivery": f"{_DEPLOYMENTS} {_UPGRADES} system/test_layered_images.py",
    "demo": "docs/test_tutorial.py system web",
    "deployment": f"{_DEPLOYMENTS} {_UPGRADES} builder cli client docs",
    "lithos": f"{_CONTAINERS} backup sequences system/test_service_network.py",
    "packaging": f"{_UPGRADES} future machines/test_quick.py",
    "provision": f"{_NODES} {_UPGRADES} future",
    "storage": "machines/test_storage.py",
    "transfer": _DATA,
    "vagga": "builder compose docs",
    "verwalter": f"{_DEPLOYMENTS} {_UPGRADES} chaos compatibility docs model {_DEMO_NODES} web",
    "volume_operations": _DATA,
    "volumes": _DATA,
}
OTHER_PATHS = {
    "examples": "compose docs system/test_demo.py vagga/test_examples.py",
    "packaging": f"packaging {_UPGRADES} machines",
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
    package = path.removeprefix("src/manor/").partition("/")[0]
    if not path.startswith("src/manor/"):
        return OTHER_PATHS.get(package)
    return f"{package} {PACKAGES[package]}" if package in PACKAGES else None
