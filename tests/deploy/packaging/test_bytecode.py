"""The package's bytecode lacks most docstrings."""

import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np

from manor.deploy.packaging.bytecode import compile_directory

SOURCE = '''\
"""Of the module."""
class Shop:
    """Of the class."""
    def check(self):
        """Of the method."""
        try:
            assert False, "Of the method."
        except AssertionError as error:
            return str(error)
'''


def output_with_compiled(packages, program):
    compile_directory(packages)
    return subprocess.check_output([sys.executable, "-Ec", program], cwd=packages, text=True).strip()


def test_assertions_and_the_docstrings_of_classes_and_other_libraries_remain(tmp_path):
    packages = tmp_path / "site-packages"
    for name in ("manor", "other"):
        (packages / name).mkdir(parents=True)
        (packages / name / "__init__.py").write_text(SOURCE)
    program = """if True:
        import manor, other
        print([manor.__doc__, manor.Shop.check.__doc__, manor.Shop.__doc__, manor.Shop().check(), other.__doc__])
    """
    assert output_with_compiled(packages, program) == str(
        [None, None, "Of the class.", "Of the method.", "Of the module."]
    )


def test_numpy_which_edits_its_docstrings_works_without_them(tmp_path):
    installed = Path(np.__file__).parent
    packages = tmp_path / "site-packages"
    shutil.copytree(installed, packages / "numpy", ignore=shutil.ignore_patterns("tests", "f2py", "__pycache__"))
    (packages / "numpy.libs").symlink_to(installed.with_name("numpy.libs"))
    program = "import numpy.ma, numpy.random, numpy.strings; print(numpy.median([1, 2, 4]), numpy.median.__doc__)"
    assert output_with_compiled(packages, program) == "2.0 None"
