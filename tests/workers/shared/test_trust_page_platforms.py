"""Each browser gets the steps for its device, or a note that leads to them."""

import re

import pytest

from broker.wire.hosts.enrollment import CACertificatesAndCRLsReply
from tests.support.workers.small_ca import SmallCA
from workers.shared.trust_page import content

WEBKIT = "AppleWebKit/605.1.15 (KHTML, like Gecko)"
MAC = f"Mozilla/5.0 (Macintosh; Intel Mac OS X 10_15_7) {WEBKIT}"
LINUX = "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko)"
AGENTS = {
    "iphone": ("Mozilla/5.0 (iPhone; CPU iPhone OS 18_0 like Mac OS X) CriOS/140.0", "ios", ""),
    "ipad": (f"{MAC} Version/18.0 Safari/605.1.15", "macos", "iPad"),
    "ipad-chrome": (f"{MAC} CriOS/140 Version/11.1.1 Safari/605.1.15", "ios", ""),
    "android-firefox": ("Mozilla/5.0 (Android 15; Mobile; rv:140.0) Firefox/140.0", "android", ""),
    "samsung-desktop": (f"{LINUX} SamsungBrowser/28.0 Chrome/130.0 Safari/537.36", "android", ""),
    "chrome-desktop": (f"{LINUX} Chrome/140.0 Safari/537.36", "linux", "Android"),
    "ubuntu": ("Mozilla/5.0 (X11; Ubuntu; Linux x86_64) Firefox/140.0", "firefox", "Android"),
    "windows": ("Mozilla/5.0 (Windows NT 10.0; Win64; x64) Firefox/140.0", "windows", ""),
}


@pytest.fixture
def pages():
    ca = SmallCA()
    trust = CACertificatesAndCRLsReply(ca.root, ca.issuing, b"", 0)
    return content.TrustPageContent(
        content.TrustPageInputs(trust, "home", (), b"", "http://10.77.0.1:7645/", "0.0.0.0:7643")
    )


@pytest.mark.parametrize("name", AGENTS)
def test_steps_match_the_user_agent(pages, name):
    agent, platform, other_device = AGENTS[name]
    for page in (pages.get_page(agent, ""), pages.get_link_page(agent, "phone-anna")):
        shown, before_steps = re.search(
            r'<section id="(\w+)">(.*?)<ol>', page.body.decode(), re.DOTALL
        ).groups()
        assert shown == platform
        assert ('id="desktop-mode"' in before_steps) == bool(other_device)
        assert other_device in before_steps
