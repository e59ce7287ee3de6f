"""Explains a syntax error in a TOML file. ``tomllib`` gives the position, but seldom the cause.

The faulty line may contain a password, so this module never quotes its value. Only the caller's
``Advise`` callback may do that. This module does no I/O.
"""

from __future__ import annotations

import re
import tomllib
import unicodedata
from collections.abc import Callable
from typing import Final

# A callback that gets the key and the unquoted value of a faulty line, and returns advice on how to
# write that line.
Advise = Callable[[str, str], str]

_POSITION: Final = re.compile(r"\(at line (\d+), column (\d+)\)$")
_STRING_OR_COMMENT: Final = re.compile(r""""(?:\\.|[^"\\])*"|'[^']*'|#.*""")
# Matches ``key = value``, and also the styles of redis.conf (``key value``) and YAML (``key:
# value``).
_ASSIGNMENT: Final = re.compile(r"\s*([\w-]+)(\s*[=:]\s*|\s+)([^\s=#].*?)(?:\s+#.*)?\s*")
_QUOTE_NAME: Final = re.compile("QUOTATION|APOSTROPHE|PRIME|(ACUTE|GRAVE) ACCENT")


def explain_syntax_error(text: str, error: tomllib.TOMLDecodeError, advise: Advise) -> str:
    """Return the error's line, cause and remedy, or the parser's message if the cause is unknown."""
    lines = text.replace("\r\n", "\n").split("\n")
    position = _POSITION.search(str(error))  # an error at the end of the file has no position
    number, column = map(int, position.groups()) if position else (len(lines), 0)
    line = lines[number - 1]
    if cause := _odd_character(line, column):
        return f"line {number}, {cause}"
    if cause := _bad_assignment(line, advise):
        return f"line {number}: {cause}"
    if (match := _ASSIGNMENT.fullmatch(line)) is None:
        return str(error)
    key = match[1]
    earlier = (_ASSIGNMENT.fullmatch(each) for each in lines[: number - 1])
    if first := next((at for at, each in enumerate(earlier, 1) if each and each[1] == key), 0):
        return f"{key} is set twice, in lines {first} and {number}: remove one of them"
    return f"{error}, in the value of {key}"


def _odd_character(line: str, error_column: int) -> str:
    """Describe the first invisible or typographic character outside strings; "" if there is none."""
    syntax = _STRING_OR_COMMENT.sub(lambda match: " " * len(match[0]), line)
    for column, each in enumerate(line, 1):
        if each in " \t" or (syntax[column - 1] == " " and column != error_column):
            continue
        name = unicodedata.name(each, "")
        shown = f"U+{ord(each):04X} {name}".rstrip()
        if not each.isprintable():
            remedy = "type a plain space instead" if each.isspace() else "remove it"
            return f"column {column} has an invisible character ({shown}): {remedy}"
        if each not in "\"'" and _QUOTE_NAME.search(name):
            return f'column {column} has a typographic quote ({shown}): type a plain " instead'
        if each != "-" and (unicodedata.category(each) == "Pd" or name == "MINUS SIGN"):
            return f"column {column} has a typographic dash ({shown}): type a plain - instead"
    return ""


def _bad_assignment(line: str, advise: Advise) -> str:
    """Describe a missing ``=`` or missing quotes; "" if the line has another fault."""
    match = _ASSIGNMENT.fullmatch(line)
    if match is None:
        return ""
    key, separator, value = match.groups()
    if "=" not in separator:
        return "expected = after the name. " + advise(key, value.strip("\"'"))
    if re.search("[\"']", value) or (value.startswith("[") and not value.endswith("]")):
        return ""
    try:
        tomllib.loads(line)
    except (ValueError, RecursionError):
        return "without quotes, a value must be a number, true or false. " + advise(key, value)
    return ""
