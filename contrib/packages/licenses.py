"""Collect the license of every bundled component, and fail if one has none."""

import re
import shutil
from importlib import metadata
from pathlib import Path

from contrib.packages import openssl, targets
from contrib.packages.targets import BuildError, Pin, Target

NOTICES = {
    "cyrus-sasl": ("sasl2",),
    "keyutils": ("keyutils",),
    "krb5": ("com_err", "gssapi_krb5", "k5crypto", "krb5", "krb5support"),
    "libpq": ("pq",),
    "libxcrypt": ("crypt",),
    "openldap": ("lber", "ldap"),
    "pcre2": ("pcre2",),
}
"""psycopg's wheels have these libraries without their licenses, which the conda packages supply."""
_LIBRARY_LICENSES = {
    **{library: f"licenses/{name}" for name, libraries in NOTICES.items() for library in libraries},
    **dict.fromkeys(("ssl", "crypto"), "licenses/openssl"),
    **dict.fromkeys(("zmq", "sodium"), "licenses/pyzmq"),
    "selinux": "public domain",
}
_WORD_LIST = (
    "eff-long (in xkcdpass): the Electronic Frontier Foundation's long word list, under "
    "CC BY 3.0 US, https://creativecommons.org/licenses/by/3.0/us/"
)


def collect(target: Target, downloads: Path, runtime: Path) -> None:
    """Write `licenses/` with a directory for each component, and the index `COMPONENTS`."""
    directory = runtime / "licenses"
    packages = runtime / targets.SITE_PACKAGES
    pins = targets.read_pins(target.name)
    for pin in (*pins, *targets.read_pins("notices")):
        if pin.license != "blessing":  # SQLite is in the public domain
            shutil.copytree(downloads / pin.name / "info/licenses", directory / pin.name)
    lines = [_describe_pin(pin, runtime) for pin in pins]
    lines += [_copy_from_wheel(info, directory) for info in sorted(packages.glob("*.dist-info"))]
    for library in sorted(packages.glob("*.libs/*")):
        where = _LIBRARY_LICENSES.get(library.name.removeprefix("lib").partition("-")[0])
        if where is None:
            raise BuildError(f"the license of {library.name} is unknown; add it to {__file__}")
        lines.append(f"{library.relative_to(packages)}: {where}")
    (directory / "COMPONENTS").write_text("\n".join((*lines, _WORD_LIST, "")), encoding="utf-8")


def _describe_pin(pin: Pin, runtime: Path) -> str:
    library = runtime / "lib/libcrypto.so.3"
    if pin.name == "openssl" and library.is_symlink():
        return f"openssl {openssl.read_version(library)} (from psycopg-binary): {pin.license}"
    return f"{pin.name} {pin.version} ({pin.build}, SHA-256 {pin.sha256}): {pin.license}"


def _copy_from_wheel(info: Path, directory: Path) -> str:
    wheel = metadata.Distribution.at(info)
    texts = [path for path in info.iterdir() if re.match(r"(?i)licen[cs]e|copy|notice", path.name)]
    if not texts:
        raise BuildError(f"{info.name} has no license text; lock a version that has one")
    own = directory / wheel.name
    own.mkdir()
    for text in texts:
        if text.is_dir():
            shutil.copytree(text, own, dirs_exist_ok=True)
        else:
            shutil.copy(text, own)
    return f"{wheel.name} {wheel.version}: licenses/{wheel.name}"
