from types import SimpleNamespace

import pytest

from manor.data.rehearsal.procedure import _Run


@pytest.mark.parametrize(
    ("services", "directories", "expected"),
    [(["renamed", "web"], ["."], "renamed"), (["web"], ["."], "data"), (["db"], ["15", "16"], "data/15")],
)
def test_a_database_has_the_name_of_its_new_service_or_else_of_its_place(services, directories, expected):
    new = [SimpleNamespace(name=name) for name in services]
    run = _Run(SimpleNamespace(new=new, databases={"db": "data", "renamed": "data"}), None, [], None, print)
    source = SimpleNamespace(target=SimpleNamespace(name="data"), servers=directories)
    assert run._name_database(source, directories[0]) == expected
