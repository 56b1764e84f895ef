"""Docker and Podman inside a systemd container, with an image made from Debian's own programs."""

import json

import pytest

from tests.support.services.third_party_programs import DOWNLOAD_DIR
from tests.system.packaging import debian_host
from tests.system.packaging.deployment_site import Site

# Neither engine may change the shared kernel, raise a limit, or stack another overlay.
# Without `dns`, which is its own bridge here, Docker would fall back to public servers.
PREPARE = """
rm -rf /usr/local/bin/docker /var/lib/docker /var/lib/containers /etc/docker
mkdir -p /etc/docker /etc/containers
cat >/etc/docker/daemon.json <<END
{"iptables": false, "ip-forward": false, "storage-driver": "vfs",
 "bip": "172.17.0.1/16", "dns": ["172.17.0.1"]}
END
for unit in containerd docker; do
    mkdir -p /etc/systemd/system/$unit.service.d
    printf '[Service]\\nExecStartPre=\\nLimitNOFILE=4096\\n' \
        >/etc/systemd/system/$unit.service.d/lab.conf
done
cat >/etc/containers/storage.conf <<END
[storage]
driver = "vfs"
runroot = "/run/containers/storage"
graphroot = "/var/lib/containers/storage"
END
"""
IMAGE = """
systemctl disable --now nginx
mkdir -p /srv/image/bin /srv/image/etc/nginx /srv/image/var/log/nginx
cd /srv/image
install -d -m 1777 tmp var/lib/nginx
cp --parents -L /usr/sbin/nginx /etc/passwd /etc/group $(ldd /usr/sbin/nginx | grep -o '/[^ ]*') .
cp /bin/busybox bin/
chroot . /bin/busybox --install -s /bin
"""
START = """
cd /etc/ssl/certmesh/{label} 2>/dev/null && test -e key.pem || exec sleep 1d
exec nginx
"""
NGINX = """
daemon off; pid /tmp/pid; error_log stderr; events {{}}
http {{
    access_log off;
    server {{
        listen {port} ssl;
        ssl_certificate /etc/ssl/certmesh/{label}/fullchain.pem;
        ssl_certificate_key /etc/ssl/certmesh/{label}/key.pem;
        ssl_client_certificate /etc/ssl/certmesh/{label}/ca.pem;
        ssl_crl /etc/ssl/certmesh/{label}/crl.pem;
        ssl_verify_client optional; ssl_verify_depth 3;
        return 200 $ssl_client_verify;
    }}
}}
"""
PACKAGES = {"docker": ("docker.io",), "podman": ("podman", "crun")}
PODMAN_LIMITS = "--cgroups disabled --ulimit nofile=1024:1024 --ulimit nproc=1024:1024"
OPTIONS = {
    "docker": "--restart unless-stopped -p {port}:{port}",
    "podman": f"--net host {PODMAN_LIMITS}",
}


def install(site: Site, *engines: str) -> None:
    """Install the engines, and give each the image `web`."""
    site.shell(PREPARE)
    packages = (package for engine in engines for package in PACKAGES[engine])
    debian_host.install_debian_packages(site.host, "sudo", "nginx", "busybox-static", *packages)
    site.shell(IMAGE)
    for engine in engines:
        if engine == "docker":
            site.shell("systemctl enable --now docker")
        site.shell(f"tar -cC /srv/image . | {engine} import -c 'ENV PATH=/bin:/usr/sbin' - web")


def install_compose_plugin(site: Site) -> None:
    """Provide `docker compose`. Debian 12's own `docker-compose` is version 1."""
    program = DOWNLOAD_DIR / "usr/bin/docker-compose"
    if not program.exists():
        pytest.skip("Docker Compose is not downloaded (try make services)")
    plugin = "/usr/local/lib/docker/cli-plugins/docker-compose"
    site.host.check_output("install", "-D", "/dev/stdin", plugin, given=program.read_bytes())


def create(site: Site, engine: str, label: str, port: int, options: str = "") -> None:
    """Create or recreate a container, which runs nginx if it starts with its certificate."""
    site.shell(f"{engine} rm -f {label} || true")
    configure(site, label, port)
    site.shell(
        f"cd /; systemd-run --scope {engine} run -d --pull never --name {label} --stop-timeout 1 "
        f"{OPTIONS[engine].format(port=port)} -v /srv/{label}:/etc/nginx {options} "
        "web sh /etc/nginx/start"
    )


def inspect(site: Site, engine: str, label: str, field: str) -> str:
    template = f"{{{{.State.{field}}}}}"
    return site.host.check_output(engine, "container", "inspect", "-f", template, label).strip()


def write_compose_file(site: Site, label: str, port: int) -> str:
    """Describe a container like that of `create`, with its mount. Return its Compose command."""
    files = f"/etc/ssl/certmesh/{label}"
    service = {
        "image": "web",
        "container_name": label,
        "command": "sh /etc/nginx/start",
        "restart": "unless-stopped",
        "stop_grace_period": "1s",
        "network_mode": "bridge",
        "ports": [f"{port}:{port}"],
        "volumes": [f"/srv/{label}:/etc/nginx", f"{files}:{files}:ro"],
    }
    configure(site, label, port)
    site.write(f"/srv/{label}/compose.yaml", json.dumps({"services": {label: service}}))
    return f"/usr/bin/docker-compose -f /srv/{label}/compose.yaml"


def configure(site: Site, label: str, port: int) -> None:
    """Write the files that a container expects in /etc/nginx to /srv/LABEL."""
    site.shell(f"mkdir -p /srv/{label}")
    site.write(f"/srv/{label}/nginx.conf", NGINX.format(label=label, port=port))
    site.write(f"/srv/{label}/start", START.format(label=label))
