"""Shell commands that the setups of several ACME clients share."""

from broker.common.display.acme_address import CAAddress
from broker.common.display.acme_client_configs.params import ACMEClientConfigParams
from broker.common.runtime.bundle import SYSTEM_ROOTS

BUNDLE_PATH = "/etc/ssl/certmesh-bundle.pem"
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


def render_bundle(path: str) -> str:
    """Return root's commands that write the system's roots and those of every mesh to `path`.

    A client applies the bundle to all its CAs, so an incomplete one would end other renewals.
    """
    candidates = " \\\n  ".join(map(str, SYSTEM_ROOTS))
    return rf"""for roots in {candidates} ''; do
  [ ! -s "$roots" ] || break
done
[ -n "$roots" ] || {{
  echo "The client was not changed, because the system's root certificates were not found." >&2
  echo "Install the package ca-certificates, and run this setup again." >&2
  exit 1
}}
set -- "$roots"
for root in /etc/ssl/certmesh-*.pem; do [ "$root" = {BUNDLE_PATH} ] || set -- "$@" "$root"; done
bundle=$(awk 1 "$@")
if [ "$bundle" != "$(cat {path} 2>/dev/null)" ]; then
  printf '%s\n' "$bundle" >{path}.new
  chmod 644 {path}.new
  mv {path}.new {path}
fi"""


def render_trust_store(setup: ACMEClientConfigParams, client: str) -> str:
    """Return root's commands that add the root to the system trust store."""
    return rf"""# {client} uses the system trust store
for anchors in /etc/pki/ca-trust/source/anchors /etc/ca-certificates/trust-source/anchors \
  /etc/pki/trust/anchors /usr/local/share/ca-certificates ''; do
  [ ! -d "$anchors" ] || break
done
[ -n "$anchors" ] || {{
  echo "{client} was not changed, because the system's trust store was not found." >&2
  echo "Install the package ca-certificates, and run this setup again." >&2
  exit 1
}}
install -m 644 {setup.root_certificate_path} $anchors/certmesh-{setup.mesh}.crt
case $anchors in
  */ca-trust/source/* | */trust-source/*) update-ca-trust ;;
  *) update-ca-certificates ;;
esac"""


def render_private_file(path: str, lines: list[str]) -> str:
    """Return root's commands that write a secret, and keep an existing file's owner and inode.

    `install /dev/stdin` would fail under the Rust coreutils if the file exists.
    """
    return "\n".join([f"(umask 077; touch {path})", f"cat >{path} <<'END'", *lines, "END"])


def stop_at_first_failure(lines: list[str]) -> list[str]:
    """Put commands in a subshell with `set -e`, which does not close the shell they are pasted in.

    Nothing may follow it, not even a comment, because sudo would read that as a password.
    """
    return ["(", "set -e", *lines, ")"]


def render_root_script(script: str) -> list[str]:
    """Run `script` in a shell of its own, so that a failure does not close the user's."""
    return ["sudo sh -eu <<'SETUP'", *script.strip().splitlines(), "SETUP"]
