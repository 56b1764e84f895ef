"""The chain check gives the verdict of `openssl verify`, on certificates that `openssl` makes."""

import itertools
import ssl
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from broker.common.certfiles import chain_check, openssl_verdict
from broker.common.certfiles.x509_fields import load_third_party_certificate
from broker.common.clock import wall_clock_s
from broker.common.host import system_roots
from tests.support.services.third_party_programs import find_program_or_skip_test

pytestmark = pytest.mark.long

DAY_S = 86_400
CA = "basicConstraints=critical,CA:TRUE\nkeyUsage=critical,keyCertSign,cRLSign\n"
SAN = "subjectAltName=DNS:erp.corp.example\n"
SERVER = SAN + "extendedKeyUsage=serverAuth\n"
NO_IDS = "subjectKeyIdentifier=none\nauthorityKeyIdentifier=none\n"
FULL_ID = "authorityKeyIdentifier=keyid,issuer:always\n"
UNKNOWN = "1.3.6.1.4.1.55555.1=critical,ASN1:NULL\n"
PSS = ("-sigopt", "rsa_padding_mode:pss")
KEYS = {
    "ec": ("EC", "-pkeyopt", "ec_paramgen_curve:P-256"),
    "p521": ("EC", "-pkeyopt", "ec_paramgen_curve:P-521"),
    "rsa": ("RSA",),
    "rsa1024": ("RSA", "-pkeyopt", "rsa_keygen_bits:1024"),
    "pss": ("RSA-PSS",),
    "ed25519": ("ED25519",),
}


class Made(NamedTuple):
    pem: Path
    key: Path
    subject: str

    @property
    def der(self):
        return ssl.PEM_cert_to_DER_cert(self.pem.read_text())


class Lab:
    def __init__(self, directory):
        self.openssl = find_program_or_skip_test("openssl")
        self.files = (directory / str(number) for number in itertools.count())

    def run(self, *arguments):
        subprocess.run([self.openssl, *arguments], check=True, capture_output=True)

    def write(self, text):
        file = next(self.files)
        file.write_text(text)
        return file

    def make(self, issuer=None, *, ext=CA, key="ec", days=30, options=(), subject="", like=None):
        """`like` is a certificate whose subject and key to certify again."""
        pem = next(self.files)
        key_file = like.key if like else next(self.files)
        subject = like.subject if like else subject or f"/CN=Certificate {pem.name}"
        if not like:
            self.run("genpkey", "-out", key_file, "-algorithm", *KEYS[key])
        request = next(self.files)
        self.run("req", "-new", "-key", key_file, "-subj", subject, "-out", request)
        signer = ("-CA", issuer.pem, "-CAkey", issuer.key) if issuer else ("-key", key_file)
        extensions = ("-extfile", self.write(ext)) if ext else ()
        self.run(
            *("x509", "-req", "-in", request, "-days", str(days), "-out", pem),
            *signer,
            *extensions,
            *options,
        )
        return Made(pem, key_file, subject)

    def judge(self, chain, roots, *, in_days=0):
        """Return the kind of the problem, or None, after comparing the verdict with OpenSSL's."""
        now = wall_clock_s() + 60 + in_days * DAY_S
        trusted = self.write("".join(root.pem.read_text() for root in roots))
        sent = self.write("".join(each.pem.read_text() for each in chain))
        command = [self.openssl, "verify", "-purpose", "sslserver", "-auth_level", "2"]
        command += ["-no-CApath", "-no-CAstore", "-CAfile", trusted, "-attime", str(now)]
        result = subprocess.run(
            [*command, "-untrusted", sent, chain[0].pem], check=False, capture_output=True
        )
        problem = chain_check.find_chain_problem(
            [each.der for each in chain], [root.der for root in roots], now
        )
        assert (problem is None) == (result.returncode == 0), (problem, result.stderr)
        return problem and problem.kind


@pytest.fixture
def lab(tmp_path):
    return Lab(tmp_path)


ROOTS = {
    "easy-rsa": {"ext": f"basicConstraints=CA:TRUE\nkeyUsage=cRLSign,keyCertSign\n{FULL_ID}"},
    "req -x509": {"ext": "basicConstraints=critical,CA:TRUE\n", "key": "rsa"},
    "version 1": {"ext": ""},
    "mkcert": {"ext": "basicConstraints=critical,CA:TRUE,pathlen:0\nkeyUsage=critical,keyCertSign"},
    "step": {"ext": CA.replace("TRUE", "TRUE,pathlen:1")},
    "Active Directory": {
        "ext": "basicConstraints=critical,CA:TRUE\nkeyUsage=digitalSignature,keyCertSign,cRLSign\n"
        "1.3.6.1.4.1.311.21.1=ASN1:INTEGER:0\n1.3.6.1.4.1.311.20.2=ASN1:BMPSTRING:CA",
        "subject": "/DC=example/DC=corp/CN=corp-DC01-CA",
        "key": "rsa",
        "options": ("-sha1",),
    },
    "no key identifiers": {"ext": CA + NO_IDS},
    "key usage only": {"ext": "keyUsage=keyCertSign"},
    "serial 0": {"options": ("-set_serial", "0")},
    "Ed25519": {"key": "ed25519"},
    "RSA-PSS": {"key": "pss"},
    "P-521": {"key": "p521"},
}


@pytest.mark.parametrize("recipe", ROOTS)
def test_root_made_in_a_usual_way_is_accepted_only_if_trusted(lab, recipe):
    root = lab.make(**ROOTS[recipe])
    leaf = lab.make(root, ext=SERVER)
    assert lab.judge([leaf], [root]) is None
    assert lab.judge([leaf, root], [root]) is None
    assert lab.judge([leaf, root], [lab.make()]) == "unknown_root"
    assert lab.judge([leaf], [lab.make(**ROOTS[recipe] | {"subject": root.subject})])


CHAINS = {
    "no extended key usage": ({}, {}, {"ext": SAN}, None),
    "no key identifiers": ({}, {"ext": CA + NO_IDS}, {"ext": SERVER + NO_IDS}, None),
    "noncritical constraints": ({}, {"ext": "basicConstraints=CA:TRUE"}, {}, None),
    "leaf is a CA": ({}, {}, {"ext": SAN + "basicConstraints=CA:TRUE"}, None),
    "underscore": ({}, {}, {"ext": "subjectAltName=DNS:a_b.corp.example"}, None),
    "RSA leaf": ({}, {}, {"key": "rsa"}, None),
    "RSA-PSS leaf": ({}, {}, {"key": "pss"}, None),
    "Ed25519 leaf": ({}, {}, {"key": "ed25519"}, None),
    "PSS signature": ({}, {"key": "rsa"}, {"options": PSS}, None),
    "several records": ({}, {}, {"ext": SAN.strip() + ",DNS:www.corp.example" * 1500}, None),
    "permitted": ({"ext": CA + "nameConstraints=permitted;DNS:.corp.example"}, {}, {}, None),
    "not permitted": (
        {"ext": CA + "nameConstraints=permitted;DNS:other.example"},
        {},
        {},
        "name_constraints",
    ),
    "excluded": (
        {},
        {"ext": CA + "nameConstraints=excluded;DNS:corp.example"},
        {},
        "name_constraints",
    ),
    "client leaf": ({}, {}, {"ext": SAN + "extendedKeyUsage=clientAuth"}, "usage"),
    "client CA": ({}, {"ext": CA + "extendedKeyUsage=clientAuth"}, {}, "usage"),
    "leaf's key usage": ({}, {}, {"ext": SERVER + "keyUsage=cRLSign"}, "usage"),
    "CA's key usage": ({}, {"ext": CA.replace("keyCertSign,", "")}, {}, "invalid"),
    "not a CA": ({}, {"ext": "basicConstraints=CA:FALSE"}, {}, "invalid"),
    "version 1 intermediate": ({}, {"ext": ""}, {}, "invalid"),
    "path length": ({"ext": CA.replace("TRUE", "TRUE,pathlen:0")}, {}, {}, "invalid"),
    "critical in leaf": ({}, {}, {"ext": SERVER + UNKNOWN}, "invalid"),
    "critical in root": ({"ext": CA + UNKNOWN}, {}, {}, "invalid"),
    "weak leaf": ({}, {}, {"key": "rsa1024"}, "invalid"),
    "weak root": ({"key": "rsa1024"}, {}, {}, "invalid"),
    "SHA-1 leaf": ({}, {}, {"options": ("-sha1",)}, "invalid"),
    "SHA-1 intermediate": ({}, {"options": ("-sha1",)}, {}, "invalid"),
    "expired leaf": ({}, {}, {"days": 1}, "validity"),
    "expired intermediate": ({}, {"days": 1}, {}, "validity"),
    "expired root": ({"days": 1}, {}, {}, "validity"),
}


@pytest.mark.parametrize("case", CHAINS)
def test_chain_gets_the_verdict_of_openssl(lab, case):
    of_root, of_intermediate, of_leaf, kind = CHAINS[case]
    root = lab.make(**of_root)
    intermediate = lab.make(root, **of_intermediate)
    leaf = lab.make(intermediate, **{"ext": SERVER} | of_leaf)
    assert lab.judge([leaf, intermediate], [root], in_days=2) == kind


def test_future_chain_is_rejected(lab):
    root = lab.make()
    assert lab.judge([lab.make(root, ext=SERVER)], [root], in_days=-1) == "validity"


def test_trusted_self_signed_certificate_is_accepted(lab):
    leaf = lab.make(ext=SERVER)
    assert lab.judge([leaf], [leaf]) is None
    assert lab.judge([leaf], [lab.make()]) == "unknown_root"


def test_expired_certificate_matters_only_on_the_path_that_openssl_takes(lab):
    old = lab.make()
    new = lab.make()
    leaf = lab.make(new, ext=SERVER)
    expired_cross = lab.make(old, like=new, days=1)
    expired_new = lab.make(like=new, days=1)
    cross = lab.make(old, like=new)
    assert lab.judge([leaf, expired_cross], [old, new], in_days=2) is None
    assert lab.judge([leaf, expired_cross], [old], in_days=2) == "validity"
    assert lab.judge([leaf, expired_cross, cross], [old], in_days=2) is None
    assert lab.judge([leaf], [expired_new, new], in_days=2) is None
    assert lab.judge([leaf, cross], [expired_new, old], in_days=2) == "validity"


def test_missing_intermediate_is_told_from_untrusted_root(lab):
    root = lab.make()
    upper = lab.make(root)
    middle = lab.make(upper)
    lower = lab.make(middle)
    leaf = lab.make(lower, ext=SERVER)
    assert lab.judge([leaf, upper, lower, middle], [root]) is None
    assert lab.judge([leaf], [root]) == "missing_intermediate"
    assert lab.judge([leaf, lower, upper], [root]) == "missing_intermediate"
    assert lab.judge([leaf, upper], [root]) == "wrong_intermediate"
    assert lab.judge([leaf, lower, middle, upper, root], [lab.make()]) == "unknown_root"
    # Nothing in these two chains shows whether the absent issuer is a root.
    assert lab.judge([leaf, lower, middle], [root]) == "unknown_issuer"
    assert lab.judge([leaf, lower, middle, upper], [lab.make()]) == "unknown_issuer"


def test_authority_key_identifier_shows_what_is_missing(lab):
    root = lab.make()
    lower = lab.make(lab.make(root), ext=CA + FULL_ID)
    assert lab.judge([lab.make(lower, ext=SERVER), lower], [root]) == "missing_intermediate"
    assert lab.judge([lab.make(root, ext=SERVER + FULL_ID)], [lab.make()]) == "unknown_root"


def test_differences_from_openssl_verify_follow_browsers(lab):
    root = lab.make()
    intermediate = lab.make(root)
    now = wall_clock_s() + 60
    leaf = lab.make(intermediate, ext=SERVER)
    assert chain_check.find_chain_problem([leaf.der], [intermediate.der], now) is None
    nameless = lab.make(root, ext="extendedKeyUsage=serverAuth")
    assert chain_check.find_chain_problem([nameless.der], [root.der], now).kind == "invalid"


def test_chain_that_openssl_cannot_read_is_rejected(lab):
    assert openssl_verdict.find_rejection([b"junk"], (lab.make().der,), has_rsa_key=False)


@pytest.mark.filterwarnings("ignore:Parsed a serial number")
def test_system_roots_rebuilt_with_our_key_get_the_verdict_of_openssl(lab):
    if not (roots := system_roots.load()):
        pytest.skip("this host has no system roots")
    key = ec.generate_private_key(ec.SECP256R1())
    key_file = lab.write(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    )
    template = lab.make(ext=SERVER)
    kinds = []
    for real in map(load_third_party_certificate, roots):
        # The builder refuses the serial 0, which an authority key identifier may repeat.
        dropped = () if real.serial_number else x509.AuthorityKeyIdentifier
        builder = x509.CertificateBuilder(
            real.issuer,
            real.subject,
            key.public_key(),
            real.serial_number or 1,
            real.not_valid_before_utc,
            real.not_valid_after_utc,
            [each for each in real.extensions if not isinstance(each.value, dropped)],
        )
        pem = builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
        root = Made(lab.write(pem.decode()), key_file, "")
        kinds.append(lab.judge([lab.make(root, ext=SERVER, like=template)], [root]))
    assert None in kinds
