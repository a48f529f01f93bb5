"""`no-new-privileges` and `cap_add` are applied, or the deployment says why not."""

import pytest

from manor.config.errors import ConfigError
from manor.host.container.plan import CAPABILITIES
from manor.lithos.validation.results import OWN_ROOT_CAPABILITIES
from manor.model.allowances import Allowances
from tests.deploy.compose.test_compiler import Compiled

WORKING = ("DAC_READ_SEARCH", "SYS_PTRACE")  # tests/lithos/instance/test_set_id.py uses them


def compiled(directory, keys, **allowed):
    return Compiled(directory, f"services: {{a: {{image: a, {keys}}}}}", allowances=Allowances(**allowed))


@pytest.mark.parametrize(
    ("option", "is_wanted"),
    [
        ("label=disable", True),
        ("no-new-privileges", False),
        ("no-new-privileges:true", False),
        ("no-new-privileges=1", False),
        ("no-new-privileges:false", True),
    ],
)
def test_set_id_follows_the_file_and_the_sandbox(tmp_path, option, is_wanted):
    allowed = compiled(tmp_path, f"security_opt: ['{option}']", set_id=True)
    assert (allowed.config("a").set_id, allowed.warnings) == (is_wanted, "")
    forbidden = compiled(tmp_path, f"security_opt: ['{option}']")
    assert "set-id" not in forbidden.files["vagga.yaml"]
    assert ("`manor sandbox allow shop --set-id`" in forbidden.warnings) == option.endswith("false")


def test_only_capabilities_that_work_are_asked_of_the_administrator(tmp_path):
    for names in (", ".join(CAPABILITIES), "ALL"):
        with pytest.raises(ConfigError, match="allow shop --capability DAC_READ_SEARCH --capability SYS_PTRACE`"):
            compiled(tmp_path, f"cap_add: [{names}]")
        added = compiled(tmp_path, f"cap_add: [{names}]", capabilities=WORKING).config("a").add_capabilities
        assert set(added) == {*OWN_ROOT_CAPABILITIES, *WORKING}


@pytest.mark.parametrize("allowed", [WORKING, tuple(CAPABILITIES)])
def test_the_others_get_a_warning_even_if_they_are_allowed(tmp_path, allowed):
    warnings = compiled(tmp_path, f"cap_add: [{', '.join(CAPABILITIES)}]", capabilities=allowed).warnings
    silent = {name for name in CAPABILITIES if f" {name} has no effect: " not in warnings}
    assert silent == {*OWN_ROOT_CAPABILITIES, *WORKING} - {"NET_RAW"} | {"NET_ADMIN"}  # which is a hazard


def test_an_unknown_capability_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="unknown capability `FLY`"):
        compiled(tmp_path, "cap_add: [FLY]")
