"""Check that the container mount in docs/recipes.md exposes renewed certificates."""

import re
import subprocess
from pathlib import Path

from tests.support.namespaces import needs_mount_namespace
from tests.support.services.doc_examples import RECIPES_PAGE

MOUNT_AND_RENEW_SCRIPT = """
mkdir "$1/seen"
mount --bind "$1/$2" "$1/seen"
ln -sfn v0002 "$1/web/live"
cat "$1/seen/$3"
"""


@needs_mount_namespace
def test_documented_mount_shows_renewed_certificate(tmp_path: Path) -> None:
    """A mount of `live` itself keeps the old version, because the symlink is resolved once."""
    mounted = re.search(r"- /var/lib/certmesh/certs/(\S+):/certs", RECIPES_PAGE.read_text())
    read = re.search(r"read `/certs/(\S+)fullchain.pem`", RECIPES_PAGE.read_text())
    assert mounted is not None
    assert read is not None
    for version in ("v0001", "v0002"):
        (tmp_path / "web" / version).mkdir(parents=True)
        (tmp_path / "web" / version / "fullchain.pem").write_text(version)
    seen = {}
    for source, file in ((mounted[1], f"{read[1]}fullchain.pem"), ("web/live", "fullchain.pem")):
        (tmp_path / "web/live").unlink(missing_ok=True)
        (tmp_path / "web/live").symlink_to("v0001")
        line = [
            "unshare",
            "--mount",
            "/bin/sh",
            "-ec",
            MOUNT_AND_RENEW_SCRIPT,
            "sh",
            str(tmp_path),
            source,
            file,
        ]
        seen[source] = subprocess.run(line, capture_output=True, text=True, check=True).stdout
        (tmp_path / "seen").rmdir()
    assert seen == {"web": "v0002", "web/live": "v0001"}
