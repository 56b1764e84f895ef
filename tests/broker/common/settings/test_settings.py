"""Loading settings: validation, durations, precedence and derived paths."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.common.duration import Duration
from broker.common.errors import SettingsError
from broker.common.runtime.paths import SOCKET_PATH_BYTES_MAX, resolve_node_paths
from broker.common.settings.loading import load_settings, parse_settings
from broker.common.settings.sections import Settings

SAVED = '[node]\nname = "nas"\n'


def _write_settings_file(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "certmesh.toml"
    path.write_text(text)
    return path


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ('[health]\ngrase = "1m"', "certmesh config unset health.grase"),
        ('[helth]\ngrace = "1m"', "in the file"),
        ("[health]\ngrace = 1", "certmesh config set"),
    ],
)
def test_hint_fits_the_mistake(tmp_path: Path, text: str, advice: str) -> None:
    with pytest.raises(SettingsError) as raised:
        load_settings(_write_settings_file(tmp_path, text), {})
    assert advice in raised.value.hint


def test_empty_file_gives_defaults(tmp_path: Path) -> None:
    settings = load_settings(_write_settings_file(tmp_path, ""), {})
    assert settings == Settings()
    assert settings.policy.leaf_lifetime.s == 30 * 86_400
    assert settings.renewal.check_every.s == 3600
    assert settings.failover.tick.s == 5
    assert settings.approval.decider == "deny"


@pytest.mark.parametrize(
    "raw",
    [
        b"\xef\xbb\xbf" + SAVED.encode(),
        b"\xff\xfe" + SAVED.encode("utf-16-le"),
        SAVED.encode("utf-16-be"),
        SAVED.replace("\n", "\r\n").encode(),
        SAVED.replace("\n", "\r").encode(),
        SAVED.replace(" = ", "\u00a0=\u2009").encode(),
    ],
    ids=["mark", "PowerShell", "UTF-16", "Windows", "old Mac", "from a web page"],
)
def test_file_loads_regardless_of_bom_encoding_and_line_endings(tmp_path: Path, raw: bytes) -> None:
    file = _write_settings_file(tmp_path, "")
    file.write_bytes(raw)
    assert load_settings(file, {}).node.name == "nas"


@pytest.mark.parametrize("text", ["debug", '"debug"', "'debug'", "debug\r", " debug "])
def test_environment_value_is_stripped_of_quotes_and_whitespace(tmp_path: Path, text: str) -> None:
    """Unlike a shell, `docker run --env-file` keeps quotes and line endings."""
    file = _write_settings_file(tmp_path, "")
    settings = load_settings(file, {"CERTMESH_LOG_LEVEL": text})
    assert settings.log.level == "debug"


@pytest.mark.parametrize(
    ("raw", "why"),
    [
        ("[node]\n# für\n".encode("cp1252"), "line 2 is not valid UTF-8"),
        ("[node]\nname = \u201cnas\u201d\n".encode(), 'line 2 has \u201c where TOML requires "'),
    ],
)
def test_error_for_bad_encoding_or_curly_quote_includes_the_line_number(
    tmp_path: Path, raw: bytes, why: str
) -> None:
    file = _write_settings_file(tmp_path, "")
    file.write_bytes(raw)
    with pytest.raises(SettingsError) as caught:
        load_settings(file, {})
    assert why in caught.value.detail


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("[policy]\nleaf_lifetme = '30d'", "$.policy"),
        ("[polcy]\nleaf_lifetime = '30d'", "polcy"),
        ("leaf_lifetime = '30d'", "leaf_lifetime"),
        ("[[hook]]\nname = 'a'\ncommand = ['x']\n[[hook]]\nname = 'b'\ncmd = ['y']", "$.hook[1]"),
    ],
)
def test_error_for_unknown_key_includes_the_key_path(tmp_path: Path, text: str, path: str) -> None:
    file = _write_settings_file(tmp_path, text)
    with pytest.raises(SettingsError) as caught:
        load_settings(file, {})
    assert path in caught.value.detail
    assert str(file) in caught.value.detail
    assert caught.value.hint


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("[policy]\nrenew_at = 1.5", "$.policy.renew_at"),
        ("[policy]\nleaf_lifetime = 30", "leaf_lifetime"),
        ("[policy]\nleaf_lifetime = '30 days'", "30 days"),
        ("[approval]\ndecider = 'yes-man'", "$.approval.decider"),
        ("[enrollment]\nattempts = 0", "$.enrollment.attempts"),
        ("[log]\nlevel = 3", "$.log.level"),
        ("[listen]\nbody_limit = 10", "$.listen.body_limit"),
        ("[renewal]\nkeep_versions = 1", "$.renewal.keep_versions"),
    ],
)
def test_error_for_invalid_value_includes_the_key_path(
    tmp_path: Path, text: str, path: str
) -> None:
    with pytest.raises(SettingsError) as caught:
        load_settings(_write_settings_file(tmp_path, text), {})
    assert path in caught.value.detail


@pytest.mark.parametrize("text", ["[policy", "a = ", "\x00"])
def test_error_for_invalid_toml_includes_the_file_name(tmp_path: Path, text: str) -> None:
    file = _write_settings_file(tmp_path, text)
    with pytest.raises(SettingsError, match=str(file)):
        load_settings(file, {})


def test_non_utf8_file_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "certmesh.toml"
    file.write_bytes(b'[node]\nname = "caf\xe9"\n')
    with pytest.raises(SettingsError, match=str(file)):
        load_settings(file, {})


def test_missing_file_hint_suggests_init(tmp_path: Path) -> None:
    with pytest.raises(SettingsError) as caught:
        load_settings(tmp_path / "nowhere" / "certmesh.toml", {})
    assert "certmesh init" in caught.value.hint


def test_environment_overrides_file_and_file_overrides_default(tmp_path: Path) -> None:
    file = _write_settings_file(tmp_path, "[log]\nlevel = 'warning'\n[heartbeat]\ninterval = '20s'")
    environ = {"CERTMESH_LOG_LEVEL": "debug", "CERTMESH_POLICY_RENEW_AT": "0.333"}
    settings = load_settings(file, environ)
    assert settings.log.level == "debug"
    assert settings.policy.renew_at == 0.333
    assert settings.heartbeat.interval.s == 20
    assert settings.heartbeat.suspect_after == 3


def test_environment_can_set_string_number_boolean_list_and_duration(tmp_path: Path) -> None:
    environ = {
        "CERTMESH_NODE_NAME": "atlas",
        "CERTMESH_NODE_SANS": '["atlas.home.arpa"]',
        "CERTMESH_ENROLLMENT_ATTEMPTS": "7",
        "CERTMESH_DISCOVERY_MDNS": "false",
        "CERTMESH_RENEWAL_CHECK_EVERY": "250ms",
    }
    settings = load_settings(_write_settings_file(tmp_path, ""), environ)
    assert settings.node.name == "atlas"
    assert settings.node.sans == ("atlas.home.arpa",)
    assert settings.enrollment.attempts == 7
    assert settings.discovery.mdns is False
    assert settings.renewal.check_every.ms == 250


def test_invalid_environment_value_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="CERTMESH_DISCOVERY_MDNS"):
        load_settings(_write_settings_file(tmp_path, ""), {"CERTMESH_DISCOVERY_MDNS": "perhaps"})


@pytest.mark.parametrize(
    ("text", "ms"),
    [("90s", 90_000), ("5m", 300_000), ("12h", 43_200_000), ("250ms", 250), ("0.5s", 500)],
)
def test_duration_parses_number_with_unit(text: str, ms: int) -> None:
    assert Duration.parse(text).ms == ms


def test_duration_parses_days() -> None:
    assert Duration.parse("30d").s == 2_592_000


@pytest.mark.parametrize("text", ["", "5", "m", "-5s", "5 s", "5S", "1e3s", "5s5m", "9" * 12])
def test_invalid_duration_is_rejected(text: str) -> None:
    """A bare number is rejected on purpose, because its unit is ambiguous."""
    with pytest.raises(ValueError, match="invalid duration"):
        Duration.parse(text)


@given(ms=st.integers(1, 10**12))
def test_duration_seconds_round_up(ms: int) -> None:
    assert Duration(ms).s >= 1
    assert Duration(ms).s * 1000 >= ms > (Duration(ms).s - 1) * 1000


def test_run_directory_too_long_for_socket_path_is_rejected() -> None:
    """Linux limits socket paths to 107 bytes. ZeroMQ would fail later with a less clear error."""
    with pytest.raises(SettingsError) as caught:
        resolve_node_paths(Path("/" + "d" * SOCKET_PATH_BYTES_MAX) / "certmesh.toml", Settings())
    assert "node.run_dir" in caught.value.hint


def test_short_run_dir_allows_long_home_path() -> None:
    settings = parse_settings({"node": {"run_dir": "/run/certmesh"}}, "test")
    paths = resolve_node_paths(Path("/" + "d" * 150) / "certmesh.toml", settings)
    assert paths.api_socket == Path("/run/certmesh/api.sock")


def test_default_paths_are_below_home() -> None:
    paths = resolve_node_paths(Path("/srv/mesh/certmesh.toml"), Settings())
    assert paths.ledger == Path("/srv/mesh/ledger.db")
    assert paths.lock == Path("/srv/mesh/broker.lock")
    assert paths.supervisord == Path("/srv/mesh/supervisord.conf")
    sockets = {
        paths.requests_socket,
        paths.control_socket,
        paths.events_socket,
        paths.api_socket,
        paths.supervisor_socket,
    }
    assert {path.parent for path in sockets} == {Path("/srv/mesh/run")}
