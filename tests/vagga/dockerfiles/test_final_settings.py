"""USER and CMD are taken from buildah only where that cannot change the image."""

import pytest

from manor.vagga.inputs.final_settings import split_final_settings

START = "FROM base AS stage0\nCOPY a /\n"


@pytest.mark.parametrize(
    ("ending", "kept", "settings"),
    [
        ('USER app:1\nEXPOSE 80\nCMD ["a", "$B"]\n', "EXPOSE 80\n", {"User": "app:1", "Cmd": ["a", "$B"]}),
        ('USER app\nRUN id\nCMD ["a"]\n', "USER app\nRUN id\n", {"Cmd": ["a"]}),
        ("USER a\nENV A=1\nUSER b\nENV A=2\n", "USER a\nENV A=1\nENV A=2\n", {"User": "b"}),
    ],
)
def test_the_last_literal_values_become_settings(ending, kept, settings):
    assert split_final_settings(START + ending) == (START + kept, settings)


@pytest.mark.parametrize(
    "ending",
    [
        "USER app\nWORKDIR /new\n",
        "USER app\nUSER $OTHER\n",
        'USER "app"\n',
        'CMD ["a"]\nCMD b\n',
        'CMD ["a"]\nCMD []\n',
        "USER app\nFROM stage0 AS stage1\nCOPY b /\n",
        "FROM stage0 AS stage1\nUSER app\n",
    ],
)
def test_anything_else_is_left_to_buildah(ending):
    assert split_final_settings(START + ending) == (START + ending, {})
