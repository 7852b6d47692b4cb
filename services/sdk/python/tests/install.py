"""Installs the client in empty projects, and runs the guide's first example. `test.sh install` runs this file."""

import os
import subprocess
import sys

import pytest
from support import CLEAN_ENV, ROOT, guide_examples, output_of, program

SOURCES = {
    "wheel": os.environ["MERIDIAN_WHEEL"],
    # This installs the last commit, not the working tree.
    "git": f"git+{ROOT.as_uri()}#subdirectory=services/sdk/python",
}


@pytest.mark.parametrize("source", SOURCES)
def test_first_example(source, cluster_file, tmp_path):
    python = tmp_path / "venv/bin/python"
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "venv"], check=True)
    # A dependency without a wheel would need a compiler.
    install = [python, "-m", "pip", "install", "--quiet", "--no-compile", "--only-binary=:all:", SOURCES[source]]
    subprocess.run(install, check=True, env=CLEAN_ENV, cwd=tmp_path)
    example, expected = guide_examples()[0]
    with program(python, example, cluster_file, tmp_path) as process:
        assert output_of(process) == expected
