"""Text from outside stays text in a terminal and in a shell."""

import json
import subprocess

import pytest

from walferry_base.program import echo
from walferry_base.text import (
    counted,
    printable,
    printable_json,
    shell_command,
    sql_identifier,
    sql_literal,
)

AWKWARD = [
    "",
    "two words",
    'public."Box$(echo X)"',
    "it's `id` * ; #",
    "\x1b]0;title\x07\nmore",
    "-\t100% \\c '\"\x011",
    "Größe \x9b2J \u202e",
]


def test_control_characters_are_escaped():
    assert printable("a\x1b[2J\r\n\x9b\u202e\udcff") == r"a\x1b[2J\r\n\x9b\u202e\udcff"


def test_ordinary_text_is_unchanged():
    text = "Größe\u00a0注文 👩\u200d🚀 [bold] C:\\dir"
    assert printable(text) == text


def test_echo_prints_one_line_per_argument(capsys):
    echo("a\nb", "\x1b]0;title\x07")
    assert capsys.readouterr().out == "a\\nb\n\\x1b]0;title\\x07\n"


def test_escaped_json_has_the_same_value():
    document = printable_json(json.dumps(AWKWARD, ensure_ascii=False))
    assert document.isprintable()
    assert json.loads(document) == AWKWARD


@pytest.mark.parametrize(
    ("shell", "words"), [("sh", AWKWARD), ("bash", [*AWKWARD, "trailing\n\n"])]
)
def test_shell_receives_the_original_words(shell, words):
    line = shell_command("printf", r"%s\0", *words)
    done = subprocess.run([shell, "-c", line], capture_output=True, check=True)
    assert line.isprintable()
    assert done.stdout.decode().split("\0")[:-1] == words


def test_sql_identifier_escapes_quotes_and_controls():
    assert sql_identifier('a"B') == '"a""B"'
    assert sql_identifier("a\\\n") == r'U&"a\\\000a"'


def test_sql_literal_escapes_quotes_and_controls():
    assert sql_literal("it's") == "'it''s'"
    assert sql_literal("a\\\n'") == r"E'a\\\u000a'''"


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ((0, "row"), "0 rows"),
        ((1, "row"), "1 row"),
        ((1200.0, "row"), "1,200 rows"),
        ((1, "event is", "events are"), "1 event is"),
        ((2, "event is", "events are"), "2 events are"),
    ],
)
def test_words_agree_with_their_count(arguments, text):
    assert counted(*arguments) == text
