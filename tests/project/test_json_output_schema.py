"""Check the published JSON Schema of `--json` output."""

from contrib.generate.answers import FILE, render_json_output_schema


def test_published_json_schema_is_up_to_date() -> None:
    assert FILE.read_text() == render_json_output_schema(), (
        "run `python -m contrib.generate.answers`"
    )
