"""Shell functions that ask the CA about the certificates that a client already has.

Most clients judge a certificate by its dates alone. They keep one that was revoked with its device
or account, or that an earlier mesh at the same address issued, together with the dead account.
"""

from broker.common.display.acme_client_configs.params import ACMEClientConfigParams

HAS_NAMES_FUNCTION = r"""has_names() (
  listed=$(openssl x509 -noout -text -in "$certificate" | tr -d ' ' | tr , '\n')
  for name; do
    case $name in
      *:*) openssl x509 -noout -in "$certificate" -checkip "$name" | grep -q 'does match' ;;
      *) echo "$listed" | grep -qixF -e "DNS:$name" -e "IPAddress:$name" ;;
    esac || exit
  done
)"""
"""Tells whether the file `$certificate` has all the names that are given as arguments."""


def render_functions(setup: ACMEClientConfigParams, roots: str = "") -> str:
    """Define `is_dead FILE`, and `refuse_dead FILE ADVICE...`, which ends the setup.

    They read the CA's renewal information (RFC 9773). A missing file is not dead. If the CA gives
    no verdict, the setup ends, so that an outage is never taken for a revocation.
    """
    url = setup.ca_address.directory_url.removesuffix("directory")
    return rf"""# ask the CA whether a certificate from an earlier setup still works
encode() {{
  for byte in $(echo "$1" | sed 's/../& /g'); do printf "\\$(printf %o "0x$byte")"; done |
    openssl base64 -A | tr '/+' '_-' | tr -d =
}}
is_dead() {{
  [ -e "$1" ] || return 1
  for tool in curl openssl; do
    command -v $tool >/dev/null ||
      {{ echo "Cannot check $1. Install $tool, and run this setup again." >&2; exit 1; }}
  done
  openssl x509 -in "$1" -noout -checkend 0 >/dev/null || return 0
  serial=$(openssl x509 -in "$1" -noout -serial | sed 's/.*=//; s/^[89A-F]/00&/')
  authority=$(openssl x509 -in "$1" -noout -text |
    sed -n '/Authority Key Identifier/ {{ n; s/keyid//; s/[ :]//g; p; }}')
  answer=$(curl -gsS -m 60 -w ' %{{http_code}}' --cacert {roots or setup.root_certificate_path} \
    "{url}renewal-info/$(encode "$authority").$(encode "$serial")") || :
  case $answer in
    *'"revoked"'*true*' 200' | *urn:ietf:params:acme:*' 404') return 0 ;;
    *'"revoked"'*false*' 200') return 1 ;;
    *suggestedWindow*' 200') answer="its release is too old, so upgrade the CA" ;;
  esac
  echo "The CA did not say whether $1 still works: $answer" >&2
  echo "Check it with: certmesh acme show. Then run this setup again." >&2
  exit 1
}}
refuse_dead() {{
  is_dead "$1" || return 0
  echo "The setup is not finished: $1 was revoked, has expired, or is unknown to the CA." >&2
  shift
  printf '%s\n' "$@" "Then run this setup again." >&2
  exit 1
}}"""
