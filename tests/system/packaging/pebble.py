"""Public CAs inside a systemd container: Pebble, with Debian's certbot and lego as its clients."""

import json
from dataclasses import dataclass

from tests.support.polling import eventually
from tests.system.packaging import debian_host
from tests.system.packaging.deployment_site import Site

API_CERTIFICATE = "/srv/pebble/api.pem"
PREPARE = f"""
mkdir -p /srv/pebble
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pebble \
    -addext subjectAltName=IP:127.0.0.1 -keyout /srv/pebble/api.key -out {API_CERTIFICATE}
systemctl disable --now certbot.timer
"""
OPTIONS = "PEBBLE_VA_ALWAYS_VALID=1 PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0"


def install(site: Site) -> None:
    debian_host.install_debian_packages(site.host, "pebble", "certbot", "lego")
    site.shell(PREPARE)


def fetch_serial(site: Site, name: str, port: str) -> str:
    """Return the serial that a client with the system's roots gets and accepts, or ""."""
    connect = f"openssl s_client -connect 127.0.0.1:{port} -servername {name}"
    verify = f"-verify_hostname {name} -verify_return_error"
    script = f"timeout 20 {connect} {verify} </dev/null | openssl x509 -noout -serial"
    return site.host.run("sh", "-c", script).stdout.partition("=")[2].strip().lower().lstrip("0")


@dataclass(frozen=True)
class Pebble:
    """One CA. It validates no challenge, so it looks up no name."""

    site: Site
    port: int

    def start(self, lifetime_s: int, *, is_trusted: bool, intermediates: int = 1) -> None:
        site, name = self.site, f"pebble{self.port}"
        settings = {
            "listenAddress": f"127.0.0.1:{self.port}",
            "managementListenAddress": f"127.0.0.1:{self.port + 1000}",
            "certificate": API_CERTIFICATE,
            "privateKey": "/srv/pebble/api.key",
            "certificateValidityPeriod": lifetime_s,
        }
        site.write(f"/srv/pebble/{name}.json", json.dumps({"pebble": settings}))
        variables = f"Environment={OPTIONS} PEBBLE_CHAIN_LENGTH={intermediates}"
        site.add_unit(name, f"{variables}\nExecStart=pebble -config /srv/pebble/{name}.json")
        site.shell(f"systemctl start {name}")
        url = f"https://127.0.0.1:{self.port + 1000}/roots/0"
        fetch = ("curl", "--fail", "--silent", "--cacert", API_CERTIFICATE, url)
        root = eventually(lambda: site.host.run(*fetch).stdout)
        if is_trusted:
            site.write(f"/usr/local/share/ca-certificates/{name}.crt", root)
            site.shell("update-ca-certificates")

    def certbot(self, name: str, *other_names: str) -> str:
        """Get or renew a certificate, and return its directory."""
        self.site.shell(
            f"REQUESTS_CA_BUNDLE={API_CERTIFICATE} certbot certonly -n --standalone "
            f"--cert-name {name} -d {','.join((name, *other_names))} "
            "--http-01-port 5002 --agree-tos --register-unsafely-without-email --force-renewal "
            f"--no-random-sleep-on-renew --server https://127.0.0.1:{self.port}/dir"
        )
        return f"/etc/letsencrypt/live/{name}"

    def lego(self, name: str) -> str:
        """Get a certificate as an ordinary user, and return its file."""
        self.site.shell(
            "install -d -o nobody /srv/lego; runuser -u nobody -- env "
            f"LEGO_CA_CERTIFICATES={API_CERTIFICATE} lego --path /srv/lego -a -m admin@example.org "
            f"--server https://127.0.0.1:{self.port}/dir --http --http.port :5003 -d {name} run"
        )
        return f"/srv/lego/certificates/{name}.crt"
