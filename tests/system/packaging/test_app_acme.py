"""The printed ACME setups on a second host, whose servers run under their packaged units."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.packaging.debian_package import needs_debian_host
from tests.support.polling import eventually
from tests.system.packaging.debian_host import install_debian_packages
from tests.system.packaging.home import PASSPHRASE, Home

pytestmark = [*needs_debian_host, pytest.mark.long]

OWN_CERTIFICATE = """
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop.lan \
    -addext subjectAltName=DNS:shop.lan -keyout /srv/shop.key -out /srv/shop.crt
chmod 644 /srv/shop.key
cat /srv/shop.crt
"""
CADDY = """
cat >/etc/caddy/Caddyfile <<'END'
{
    skip_install_trust
}
shop.lan {
    tls /srv/shop.crt /srv/shop.key
    respond shop
}
http://blog.lan {
    respond blog
}
http://:8080 {
    respond "application for {host}"
}
END
systemctl enable caddy
systemctl restart caddy
"""
APACHE = """
mkdir /srv/shop /srv/blog; printf shop >/srv/shop/index.html; printf blog >/srv/blog/index.html
cat >/etc/apache2/sites-enabled/own.conf <<'END'
<Directory /srv>
    Require all granted
</Directory>
<VirtualHost *:443>
    ServerName shop.lan
    DocumentRoot /srv/shop
    SSLEngine on
    SSLCertificateFile /srv/shop.crt
    SSLCertificateKeyFile /srv/shop.key
</VirtualHost>
<VirtualHost *:80>
    ServerName blog.lan
    DocumentRoot /srv/blog
</VirtualHost>
END
a2enmod ssl
systemctl enable apache2
systemctl restart apache2
"""
FETCH = """curl -s --noproxy '*' --max-time 10 --cacert "$1" --capath /nonexistent \
    --connect-to "::$2:" "$3" """
OWN_SITES = {"https://shop.lan": "shop", "http://blog.lan": "blog"}


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Home]:
    with ExitStack() as stack:
        site = Home(tmp_path, stack)
        site.add_machine("atlas")
        init = "certmesh init home --profile just-me --passphrase-file - --kit /root/kit --yes"
        site.sh("atlas", f"{init}; certmesh up --timeout 3m", PASSPHRASE)
        site.sh("atlas", "certmesh acme enable --mode invited")
        yield site


def add_server(home: Home, package: str, configuration: str) -> None:
    """Add a host without certmesh, named after its server, that has two sites of its own."""
    install_debian_packages(home.add_bare_machine(package), package)
    roots = home.sh(package, OWN_CERTIFICATE) + home.sh("atlas", "certmesh ca export")
    (home.directory / "roots.pem").write_text(roots)
    home.sh(package, configuration)


def run_setup(home: Home, host: str, client: str, name: str) -> None:
    invite = f"certmesh device invite {client} --name {name} --for {client} -o /root/{name}.sh"
    home.sh("atlas", invite)
    home.sh(
        host, "cat >/root/setup.sh; sh /root/setup.sh", home.sh("atlas", f"cat /root/{name}.sh")
    )


def wait_for_sites(home: Home, host: str, sites: dict[str, str]) -> None:
    def check() -> bool:
        for url, text in sites.items():
            arguments = (str(home.directory / "roots.pem"), home.addresses[host], url)
            answer = home.lan.run_on_laptop(FETCH, *arguments).stdout
            assert text in answer, (url, home.sh(host, f"journalctl -o cat -n 30 -u {host}"))
        return True

    eventually(check, within_s=60)


def restart(home: Home, host: str) -> None:
    home.sh(host, "sync")
    home.hosts[host].power_off()
    home.switch_on(host)


def test_caddy_with_two_sites_gains_two_names_and_serves_all_after_a_restart(home: Home) -> None:
    add_server(home, "caddy", CADDY)
    sites = dict(OWN_SITES)
    for name in ("wiki.home.arpa", "git.home.arpa"):
        run_setup(home, "caddy", "caddy", name)
        sites[f"https://{name}"] = f"application for {name}"
        wait_for_sites(home, "caddy", sites)
    home.sh("caddy", "rm /etc/ssl/certmesh-home.pem")  # as if only /etc/caddy had been restored
    restart(home, "caddy")
    wait_for_sites(home, "caddy", sites)


def test_caddy_follows_a_restored_ca_to_its_new_address_by_the_printed_step(home: Home) -> None:
    add_server(home, "caddy", CADDY)
    run_setup(home, "caddy", "caddy", "wiki.home.arpa")
    wait_for_sites(home, "caddy", {"https://wiki.home.arpa": "application"})
    files = (
        "cd /root; certmesh backup create -o home.cmbackup >&2; tar c kit home.cmbackup | base64"
    )
    archive = home.sh("atlas", files)
    home.hosts["atlas"].power_off()
    home.add_machine("atlas")
    restore = "certmesh backup restore home.cmbackup --kit-file kit --yes; certmesh up --timeout 3m"
    assert "acme show" in home.sh("atlas", f"cd /root; base64 -d | tar x; {restore}", archive)

    run_setup(home, "caddy", "caddy", "git.home.arpa")
    wait_for_sites(home, "caddy", {"https://git.home.arpa": "application"})


def test_apache_with_two_sites_gains_two_names_and_serves_all_after_a_restart(home: Home) -> None:
    add_server(home, "apache2", APACHE)
    sites = dict(OWN_SITES)
    for name in ("docs.home.arpa", "mail.home.arpa"):
        run_setup(home, "apache2", "apache", name)
        sites[f"https://{name}"] = "403 Forbidden"
        wait_for_sites(home, "apache2", sites)
    restart(home, "apache2")
    wait_for_sites(home, "apache2", sites)
