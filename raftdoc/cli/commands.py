"""Helpers for argparse that the subcommands share."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeAlias

from raftdoc.document import parse_json
from raftdoc.document.names import parse_database_name
from raftdoc.errors import InvalidName, MalformedJson, format_for_message
from raftdoc.primitives.durations import try_parse_duration

Subparsers: TypeAlias = "argparse._SubParsersAction[argparse.ArgumentParser]"


def add_command(
    commands: Subparsers, name: str, run: Callable[[argparse.Namespace], int], *, summary: str, description: str
) -> argparse.ArgumentParser:
    """Add a subcommand whose `run` is called with its arguments."""
    parser = commands.add_parser(
        name,
        help=summary,
        description=f"{summary[0].upper()}{summary[1:]}.\n\n{description}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.set_defaults(run=run, command_parser=parser)
    return parser


def add_group(commands: Subparsers, name: str, *, summary: str, description: str) -> Subparsers:
    """Add a command that has subcommands, and return the subparsers object to add them to."""
    parser = add_command(commands, name, _show_help, summary=summary, description=description)
    return parser.add_subparsers(title="commands", metavar="COMMAND", dest="action")


def _show_help(arguments: argparse.Namespace) -> int:
    arguments.command_parser.print_help()
    return 0


def parse_non_empty(text: str) -> str:
    """Reject an empty string (an argparse type).

    An unset shell variable expands to an empty string, and `Path("")` would be the current directory.
    """
    if not text:
        raise argparse.ArgumentTypeError("it is empty; is a variable not set?")
    return text


def parse_database_argument(text: str) -> str:
    """Validate a database name (an argparse type). The name is also used as a directory name."""
    try:
        return parse_database_name(parse_non_empty(text))
    except InvalidName as error:
        raise argparse.ArgumentTypeError(error.detail) from None


def parse_path_argument(text: str) -> Path:
    """Parse a non-empty path (an argparse type)."""
    return Path(parse_non_empty(text))


def integer_in_range(least: int, most: int) -> Callable[[str], int]:
    """Return an argparse type that accepts integers from `least` to `most`, inclusive."""

    def parse(text: str) -> int:
        if text.isascii() and text.isdigit() and least <= int(text) <= most:
            return int(text)
        raise argparse.ArgumentTypeError(f"{format_for_message(text)} is not a whole number from {least} to {most}")

    return parse


def parse_duration_argument(text: str) -> int:
    """Parse a duration such as `30d` into milliseconds (an argparse type)."""
    period = try_parse_duration(text)
    if not period:
        raise argparse.ArgumentTypeError(
            f"it must be a time such as 30d, 12h, 15m or 30s, not {format_for_message(text)}"
        )
    return period


def parse_filter_argument(text: str) -> dict[str, Any]:
    """Parse a filter that selects some documents (an argparse type). A UUID in it matches both stored forms."""
    from raftdoc.client.errors import InvalidUse
    from raftdoc.client.uuids import widen_text_filter

    try:
        spec = parse_json(text.encode(errors="surrogateescape"))
    except MalformedJson as error:
        raise argparse.ArgumentTypeError(f"it is not valid JSON: {error.detail}") from None
    if not isinstance(spec, dict):
        raise argparse.ArgumentTypeError("it must be a JSON object")
    if _has_no_condition(spec):
        raise argparse.ArgumentTypeError("it has no condition, so it would select every document")
    try:
        return widen_text_filter(spec)
    except InvalidUse as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _has_no_condition(spec: object) -> bool:
    return isinstance(spec, dict) and all(
        name == "$comment"
        or (name in ("$and", "$or") and isinstance(value, list) and all(map(_has_no_condition, value)))
        for name, value in spec.items()
    )


def parse_timestamp_ms(text: str) -> int:
    """Parse a timestamp into Unix time in ms. A timestamp without a time zone is in local time."""
    try:
        moment = datetime.fromisoformat(text)
        # Use integers: float rounding could change the millisecond, which identifies a manual backup.
        seconds = int(moment.replace(microsecond=0).timestamp())
        # Check that the year is also in range in UTC, because messages display the time in UTC.
        datetime.fromtimestamp(seconds, UTC)
        return seconds * 1000 + moment.microsecond // 1000
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not a time such as 2026-12-19T22:15:00Z") from None
