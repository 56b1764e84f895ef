"""Shell commands that the setups of several ACME clients share."""

from broker.common.display.acme_address import CAAddress
from broker.common.display.acme_client_configs.params import ACMEClientConfigParams

UNDO_FUNCTIONS = r"""# if a step fails, put back every file that was changed
saved=$(mktemp -d); : >"$saved/undo"
on_failure() { echo "$1" | cat - "$saved/undo" >"$saved/next"; mv "$saved/next" "$saved/undo"; }
keep() {
  [ -e "$1" ] || { on_failure "rm -f '$1'"; return; }
  copy=$(mktemp -p "$saved"); cat "$1" >"$copy"; on_failure "cat '$copy' >'$1'"
}
finish() { trap - EXIT; rm -r "$saved"; }
trap 'sh "$saved/undo" || :; rm -r "$saved"; advise >&2; exit 1' EXIT"""
"""Shell functions for a script that defines `advise`, and calls `keep` before it changes a file."""


def render_root_install(setup: ACMEClientConfigParams) -> list[str]:
    return [
        "# install the root certificate of the mesh",
        f"sudo tee {setup.root_certificate_path} >/dev/null <<'END'",
        *setup.ca_address.root.strip().splitlines(),
        "END",
        f"sudo chmod 644 {setup.root_certificate_path}",
    ]


def render_root_copy(setup: ACMEClientConfigParams, directory: str) -> tuple[str, str]:
    """Return a path for the root beside a server's configuration, and the command that writes it.

    Somebody who moves that directory to a new machine then has everything that it names.
    """
    path = f"{directory}/certmesh-{setup.mesh}.pem"
    return path, f"install -D -m 644 {setup.root_certificate_path} {path}"


def render_hosts_file(ca: CAAddress) -> list[str]:
    """Replace the lines of an earlier run, which are marked, and name other outdated ones."""
    if not ca.name:
        return []
    marked = f"{ca.name} # certmesh"
    lines = " ".join(f"'{address} {marked}'" for address in ca.addresses)
    current = " ".join(f"-e {address}" for address in ca.addresses)
    return [
        "# put the CA's addresses in /etc/hosts, unless DNS has them (see: certmesh acme show)",
        "# repeat this setup if the CA moves or gains a standby",
        f"if grep -qs '^[^#]*[[:space:]]{ca.name}' /etc/hosts ||",
        f"  ! getent hosts {ca.name} >/dev/null; then",
        f"  (others=$(sed '/ {marked}$/d' /etc/hosts) &&",
        "    sudo cp /etc/hosts /etc/hosts.before-certmesh &&",  # tee would empty it on a full disk
        f"    printf '%s\\n' \"$others\" {lines} | sudo tee /etc/hosts >/dev/null)",
        f"  grep '^[^#]*[[:space:]]{ca.name}' /etc/hosts | grep -vwF {current} |",
        "    sed 's|^|unless the CA still has this address, delete it from /etc/hosts: |' >&2",
        "fi",
    ]


def render_trust_store(setup: ACMEClientConfigParams, client: str) -> list[str]:
    """Return commands that add the root to the system trust store, which some clients require."""
    return [
        f"# {client} uses the system trust store",
        f"# On Fedora and RHEL, instead: sudo trust anchor {setup.root_certificate_path}",
        (
            f"sudo install -m 644 {setup.root_certificate_path} "
            f"/usr/local/share/ca-certificates/certmesh-{setup.mesh}.crt"
        ),
        "sudo update-ca-certificates",
    ]


def render_root_script(script: str) -> list[str]:
    """Run `script` in a shell of its own, so that a failure does not close the user's."""
    return ["sudo sh -eu <<'SETUP'", *script.strip().splitlines(), "SETUP"]
