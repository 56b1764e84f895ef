"""A sentence keeps its commands through every way of building and sending it."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.common import sentences
from broker.common.errors import NotFoundError
from broker.common.sentences import Command, CommandSpan, Sentence, on_host, with_sudo
from broker.wire import command_spans
from broker.wire.base import ErrorReply
from broker.wire.codec import convert_error_to_reply

UP = Command("certmesh up")


def list_commands(sentence):
    return [(sentence.text[one.start : one.end], one.host) for one in sentence.commands]


def test_template_keeps_nested_commands_and_formats_other_values():
    inner = t"then {Command('certmesh ps', on='nas')}"
    sentence = Sentence(t"{'ü'!r} {7:>3}: {UP}; {inner}")
    assert sentence.text == "'ü'   7: certmesh up; then on nas: certmesh ps"
    assert list_commands(sentence) == [("certmesh up", ""), ("certmesh ps", "nas")]


def test_sum_and_join_keep_commands():
    for sentence in ("run " + UP + ", or " + UP, sentences.join(", or ", [t"run {UP}", UP])):
        assert sentence.text == "run certmesh up, or certmesh up"
        assert list_commands(sentence) == [("certmesh up", "")] * 2


def test_host_applies_only_to_commands_without_another_one():
    sentence = on_host("pi", t"{UP}; {Command('certmesh ps', on='nas')}")
    assert list_commands(sentence) == [("certmesh up", "pi"), ("certmesh ps", "nas")]


def test_placeholders_are_filled_in_the_prose_the_command_and_its_host():
    constant = "{host} is off: " + Command("certmesh host show {host}", on="{host}")
    sentence = constant.format(host="a-long-name")
    assert sentence.text == "a-long-name is off: on a-long-name: certmesh host show a-long-name"
    assert list_commands(sentence) == [("certmesh host show a-long-name", "a-long-name")]


def test_sudo_becomes_part_of_the_command():
    assert list_commands("run " + with_sudo(UP)) == [("sudo certmesh up", "")]


@pytest.mark.parametrize(("limit", "count"), [(24, 2), (23, 1), (10, 0)])
def test_half_a_command_is_not_marked(limit, count):
    assert len((UP + "; " + UP).cut(limit).commands) == count


@given(st.text(max_size=20), st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30))))
def test_no_spans_from_a_peer_change_the_text(text, offsets):
    sentence = Sentence(text, [CommandSpan(*pair) for pair in offsets])
    assert sentence.map_commands(str).text == text


def test_commands_of_an_error_cross_the_wire():
    hint = Sentence(t"on nas: see the {UP} there")  # a search of this text would find no command
    sent = msgspec.msgpack.encode(convert_error_to_reply(NotFoundError("gone", hint=hint)))
    assert msgspec.msgpack.decode(sent, type=ErrorReply).marked_hint == hint


@pytest.mark.parametrize(("commands", "expected"), [(None, [("certmesh up", "nas")]), ((), [])])
def test_only_a_text_from_an_older_node_is_searched(commands, expected):
    assert list_commands(command_spans.unpack("on nas: certmesh up", commands)) == expected
