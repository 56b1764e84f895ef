"""Open pages in a Chromium that has a client certificate, and print their text as JSON.

Usage: `python -m tests.system.packaging.dashboard_browser HOME ROOT_PEM P12 PASSWORD URL...`.
"""

import json
import sys
from pathlib import Path

from tests.support.pages.browser import launch_chromium_with_certificate


def main(home: str, root: str, pkcs12: str, password: str, *urls: str) -> list[dict[str, object]]:
    seen = []
    with launch_chromium_with_certificate(
        Path(home), Path(root), Path(pkcs12), password
    ) as browser:
        for url in urls:
            page = browser.new_page()
            response = page.goto(url, timeout=120_000)
            address = response.server_addr()["ipAddress"]
            seen.append(
                {"status": response.status, "from": address, "text": page.inner_text("body")}
            )
    return seen


if __name__ == "__main__":
    sys.stdout.write(json.dumps(main(*sys.argv[1:])))
