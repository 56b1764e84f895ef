"""Editing the user's settings file: comments are preserved, and an edit succeeds fully or fails."""

import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.cli.node.settings_file import (
    add_hook_table_to_toml,
    add_toml_key,
    format_toml_value,
    remove_hook_table_from_toml,
    remove_toml_key,
)
from broker.common.errors import SettingsError
from broker.common.settings.toml_parsing import parse_lenient_toml

FILE = """\
# mine
[node]  # this one
name = "atlas"  # the big one

[[hook]]
name = "nginx"  # reloads
command = ["systemctl", "reload", "nginx"]

# haproxy comes later
[[hook]]
name = "haproxy"
command = [
  "haproxyctl",
  "reload",
]

[log]
level = "debug"
"""


@given(st.text(st.characters(exclude_categories=["Cs"])))
def test_format_toml_value_round_trips_any_string(text: str) -> None:
    assert tomllib.loads(f"value = {format_toml_value(text)}") == {"value": text}


@pytest.mark.parametrize("value", [True, False, 0, -3, 0.5, ["a", "b"], [], "x"])
def test_format_toml_value_preserves_value_and_type(value: object) -> None:
    found = tomllib.loads(f"value = {format_toml_value(value)}")["value"]
    assert found == value
    assert type(found) is type(value)


def test_add_toml_key_preserves_comments() -> None:
    edited = add_toml_key(FILE, "node", "addresses", ["192.0.2.1"])
    assert tomllib.loads(edited)["node"] == {"name": "atlas", "addresses": ["192.0.2.1"]}
    for comment in ("# mine", "# this one", "# the big one", "# reloads", "# haproxy comes later"):
        assert comment in edited


def test_add_toml_key_appends_new_section_to_file_without_final_newline() -> None:
    edited = add_toml_key('[log]\nlevel = "info"', "listen", "mesh", "127.0.0.1:1")
    assert tomllib.loads(edited) == {"log": {"level": "info"}, "listen": {"mesh": "127.0.0.1:1"}}


def test_add_toml_key_extends_section_written_as_dotted_keys() -> None:
    """TOML forbids a [node] table after `node.name`, so the key must be inserted above."""
    edited = add_toml_key('node.name = "a"\n[log]\nlevel = "info"\n', "node", "sans", ["x"])
    assert tomllib.loads(edited)["node"] == {"name": "a", "sans": ["x"]}


LAYOUTS = {
    "comments": '# mine\n[node]  # this\nname = "a"  # big\n\n# on logs\n[log]\nlevel = "info"\n',
    "dotted": 'node.name = "a"  # big\nlog.level = "info"\n',
    "inline": 'node = {name = "a"}  # this\nlog = {level = "info"}\n',
    "over lines": '[node]\nname = "a"\nsans = [\n  "x",  # one\n  "y",\n]\n[log]\nlevel = "info"\n',
    "windows": '[node]\r\nname = "a"\r\n\r\n[log]\r\nlevel = "info"\r\n',
    "no last line end": '[log]\nlevel = "info"\n[node]\nname = "a"',
    "hooks apart": '[[hook]]\nname = "a"\n\n[node]\nname = "a"\n\n[[hook]]\nname = "b"\n',
    "quoted": '["node"]\n"name" = "a"\n[log]\nlevel = "info"\n',
}
"""Formatting styles found in hand-written TOML files."""


@pytest.mark.parametrize("text", LAYOUTS.values(), ids=LAYOUTS)
def test_adding_then_removing_key_restores_file_in_every_layout(text: str) -> None:
    edited = add_toml_key(text, "node", "data_dir", "/srv/a, b")
    assert parse_lenient_toml(edited)["node"] == {
        **parse_lenient_toml(text)["node"],
        "data_dir": "/srv/a, b",
    }
    assert remove_toml_key(edited, "node", "data_dir") in (text, f"{text}\n")


@pytest.mark.parametrize("text", LAYOUTS.values(), ids=LAYOUTS)
def test_adding_then_removing_hook_restores_file_in_every_layout(text: str) -> None:
    edited = add_hook_table_to_toml(text, {"name": "new", "command": ["true", "a, b"]})
    assert parse_lenient_toml(edited)["hook"][-1] == {"name": "new", "command": ["true", "a, b"]}
    assert remove_hook_table_from_toml(edited, "new") in (text, f"{text}\n")


@pytest.mark.parametrize("text", LAYOUTS.values(), ids=LAYOUTS)
def test_new_section_uses_existing_line_endings(text: str) -> None:
    edited = add_toml_key(text, "listen", "mesh", "127.0.0.1:1")
    assert parse_lenient_toml(edited) == {
        **parse_lenient_toml(text),
        "listen": {"mesh": "127.0.0.1:1"},
    }
    assert ("\r" in text) is ("\r" in edited)
    assert edited.count("\r") in (0, edited.count("\n"))


def test_remove_toml_key_removes_entire_multiline_value() -> None:
    text = "[node]\n# sans: none\nsans = [  # {\n  'a',  # one\n  'b',\n]\n\n# on logs\n[log]\n"
    assert remove_toml_key(text, "node", "sans") == "[node]\n# sans: none\n\n# on logs\n[log]\n"


def test_hooks_written_as_inline_array_can_be_edited() -> None:
    text = 'hook = [\n  {name = "a", command = ["b"]},\n  {name = "c", command = ["d"]},\n]\n'
    edited = add_hook_table_to_toml(text, {"name": "new", "command": ["e"]})
    assert [hook["name"] for hook in parse_lenient_toml(edited)["hook"]] == ["a", "c", "new"]
    assert [
        hook["name"]
        for hook in parse_lenient_toml(remove_hook_table_from_toml(edited, "a"))["hook"]
    ] == [
        "c",
        "new",
    ]


def test_remove_toml_key_rejects_key_written_with_unicode_escape() -> None:
    with pytest.raises(SettingsError, match="cannot edit"):
        remove_toml_key('[node]\n"n\\u0061me" = "a"\n', "node", "name")


def test_adding_then_removing_hook_restores_parsed_values() -> None:
    edited = add_hook_table_to_toml(FILE, {"name": "new", "command": ["true", "a b", '"']})
    assert [hook["name"] for hook in tomllib.loads(edited)["hook"]] == ["nginx", "haproxy", "new"]
    assert tomllib.loads(remove_hook_table_from_toml(edited, "new")) == tomllib.loads(FILE)


def test_removing_a_hook_table_preserves_other_hooks_and_comments() -> None:
    rest = remove_hook_table_from_toml(FILE, "nginx")
    assert [hook["name"] for hook in tomllib.loads(rest)["hook"]] == ["haproxy"]
    assert tomllib.loads(rest)["log"] == {"level": "debug"}
    assert "# the big one" in rest
    assert "# haproxy comes later\n[[hook]]" in rest


def test_removing_last_hook_leaves_empty_document() -> None:
    assert (
        tomllib.loads(remove_hook_table_from_toml('[[hook]]\nname = "a"\ncommand = ["b"]\n', "a"))
        == {}
    )


def test_removing_a_hook_table_ignores_hook_header_inside_string() -> None:
    hook = '[[hook]]\nname = "a"\ncommand = ["b"]\n'
    tricky = '[log]\nx = """\n[[hook]]\nname = "a"\n[z]\n"""\n'
    assert remove_hook_table_from_toml(tricky + hook, "a") == tricky


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ('[broker]\ndatabase = "x"\n', "[broker]\n"),
        ('# why\n[log]\nlevel = "info"\n[broker] # mine\n database="x" # old\n', None),
        ("[broker]\n", "[broker]\n"),
    ],
)
def test_remove_toml_key_preserves_surrounding_comments(before: str, after: str | None) -> None:
    wanted = after or '# why\n[log]\nlevel = "info"\n[broker] # mine\n'
    assert remove_toml_key(before, "broker", "database") == wanted
