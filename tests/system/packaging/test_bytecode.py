"""The installed package loads bytecode without docstrings, and none that it needs is missing."""

from pathlib import Path

from contrib.packages.targets import PREFIX
from tests.support.packaging import docstring_texts
from tests.support.packaging.debian_package import install_certmesh, needs_debian_host
from tests.support.packaging.systemd_container import boot_container

pytestmark = needs_debian_host
PYTHON = f"/{PREFIX}/bin/python3"


def test_package_lacks_docstrings_but_has_the_help_and_openapi_documents_of_the_source(tmp_path):
    with boot_container(tmp_path) as host:
        install_certmesh(host)
        documented = host.check_output(PYTHON, "-Ic", docstring_texts.LIST_DOCUMENTED)
        assert documented.split() == ["False"] * 3
        docstring_texts.copy_program(Path(f"/proc/{host.pid}/root/texts"))
        output = host.check_output("env", "--chdir=/texts", PYTHON, *docstring_texts.ARGUMENTS)
    docstring_texts.assert_same_as_source(output)
