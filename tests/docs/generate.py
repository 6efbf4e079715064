"""Rewrite the parts of the manual that are generated from the code: `python -m tests.docs.generate`.

A page marks such a part with `<!-- generated: NAME -->` and `<!-- end generated -->`. The text around it is written by
hand. The result is committed, because people also read docs/ in the repository.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from raftdoc import errors
from raftdoc.api.protocol.errors import list_error_codes, status_of_code, title_of_code
from raftdoc.cli.main import build_parser
from raftdoc.gateway.options.ignored import IGNORED_OPTIONS
from raftdoc.gateway.options.unsupported import UNSUPPORTED_OPTIONS
from raftdoc.server.crash import exit_code
from raftdoc.server.settings import SETTINGS

from .error_notes import NOTES
from .limit_tables import LIMITS
from .manual import REPOSITORY, find_source_metrics, list_pages, read_page

BLOCK = re.compile(r"(<!-- generated: ([\w -]+) -->\n).*?(<!-- end generated -->)", re.S)
CONNECTION_FLAGS = ("--url", "--user", "--tls-ca", "--tls-cert", "--tls-key", "--secret-file")


def render_table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [_render_row(head), "|---" * len(head) + "|", *map(_render_row, rows)]
    return "\n".join(lines)


def _render_row(cells: Sequence[object]) -> str:
    return "| " + " | ".join(map(_escape_cell, cells)) + " |"


def _escape_cell(cell: object) -> str:
    """Escape a table cell for Markdown. In code spans, `|` becomes a slash because it has no portable escape."""
    pieces = str(cell).split("`")
    pieces[0::2] = [re.sub(r"([|*])", r"\\\1", piece).replace("<", "&lt;") for piece in pieces[0::2]]
    pieces[1::2] = [piece.replace("|", "/") for piece in pieces[1::2]]
    return "`".join(pieces)


def _format_code_list(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def render_settings() -> str:
    rows = [(f"`{each.name}`", f"`{each.metavar}`", each.formatted_default, each.help) for each in SETTINGS]
    return render_table(("Setting", "Value", "Default", "Description"), rows)


def render_metrics() -> str:
    rows = [(f"`{each.name}`", each.kind, _format_code_list(each.labels), each.help) for each in find_source_metrics()]
    return render_table(("Metric", "Type", "Labels", "Description"), rows)


def render_request_errors() -> str:
    rows = []
    for code in sorted(list_error_codes(), key=status_of_code):
        is_retryable = errors.ERROR_CLASSES_BY_CODE.get(code, errors.NotFound).retryable
        meaning = NOTES.get(code, f"{title_of_code(code)}.")
        rows.append((f"`{code}`", status_of_code(code), "yes" if is_retryable else "", meaning))
    return render_table(("Code", "Status", "Retryable", "Meaning"), rows)


def list_fatal_errors() -> list[type[errors.Fatal]]:
    """Return the errors that stop a node, without the subclasses that the client creates for a response's code."""
    return [cls for cls in errors.Fatal.__subclasses__() if cls.__module__.startswith("raftdoc.errors")]


def render_fatal_errors() -> str:
    # The constructors differ, and the exit code depends only on the class.
    rows = [(f"`{cls.code}`", exit_code(cls.__new__(cls)), f"{cls.title}.") for cls in list_fatal_errors()]
    return render_table(("Code", "Exit code", "Meaning"), sorted(rows, key=lambda row: (row[1], row[0])))


def render_ignored_options() -> str:
    rows = [
        (f"`{name}`", _format_code_list(option.commands) or "all", option.reason)
        for name, option in IGNORED_OPTIONS.items()
    ]
    return render_table(("Option", "Commands", "Why it has no effect"), rows)


def render_unsupported_options() -> str:
    commands: dict[tuple[tuple[str, ...], str], list[str]] = {}
    for absent in UNSUPPORTED_OPTIONS:
        commands.setdefault((absent.options, absent.reason), []).append(absent.command)
    rows = [
        (_format_code_list(options), _format_code_list(names), reason) for (options, reason), names in commands.items()
    ]
    return render_table(("Option", "Command", "Reason and alternative"), rows)


def _subcommands(parser: argparse.ArgumentParser) -> Iterator[tuple[argparse.ArgumentParser, str]]:
    """Yield each subcommand that the help lists, with its summary."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for choice in action._choices_actions:
                yield action.choices[choice.dest], choice.help or ""


def _arguments(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    unlisted = argparse._HelpAction | argparse._SubParsersAction
    return [
        action for action in parser._actions if not isinstance(action, unlisted) and action.help != argparse.SUPPRESS
    ]


def _format_argument(action: argparse.Action) -> str:
    value = str(action.metavar or ("|".join(map(str, action.choices)) if action.choices else action.dest.upper()))
    if action.option_strings:
        return ", ".join(action.option_strings) + {"0": "", "?": f" [{value}]"}.get(str(action.nargs), f" {value}")
    return {"?": f"[{value}]", "*": f"[{value} ...]", "+": f"{value} ..."}.get(str(action.nargs), value)


def _argument_row(action: argparse.Action) -> tuple[str, str]:
    required = " (required)" if action.option_strings and action.required else ""
    return f"`{_format_argument(action)}`", (action.help or "") % vars(action) + required


def _connection_rows(root: argparse.ArgumentParser) -> dict[tuple[str, str], str]:
    """Return the table rows of the shared connection options, each mapped to its flag."""
    cluster = next(parser for parser, _ in _subcommands(root) if parser.prog == "raftdoc cluster")
    arguments = _arguments(next(_subcommands(cluster))[0])
    return {_argument_row(each): flag for each in arguments for flag in each.option_strings if flag in CONNECTION_FLAGS}


def _describe_connection_options(parser: argparse.ArgumentParser, shared: dict[tuple[str, str], str]) -> str | None:
    """Say which connection options the command accepts. Return None if its subcommands differ in that."""
    if subcommands := list(_subcommands(parser)):
        texts = {_describe_connection_options(subcommand, shared) for subcommand, _ in subcommands}
        return texts.pop() if len(texts) == 1 else None
    rows = {_argument_row(each) for each in _arguments(parser)}
    missing = [flag for row, flag in shared.items() if row not in rows]
    if len(missing) == len(shared):
        return ""
    exceptions = f", except {_format_code_list(missing)}" if missing else ""
    return f"Takes the [connection options](#connection-options){exceptions}."


def _render_command(
    parser: argparse.ArgumentParser, summary: str, shared: dict[tuple[str, str], str], *, names_shared: bool = True
) -> Iterator[str]:
    yield f"{'#' * len(parser.prog.split())} {parser.prog}"
    first, *rest = (parser.description or f"{summary[:1].upper()}{summary[1:]}.").strip().split("\n\n")
    yield _escape_cell(" ".join(first.split()))
    arguments = _arguments(parser)
    subcommands = list(_subcommands(parser))
    words = [parser.prog, *(_format_argument(each) for each in arguments if not each.option_strings)]
    usage = " ".join([*words, "COMMAND ..." if subcommands else "[OPTIONS]"])
    yield f"    {usage}"
    # The rest of the description teaches what the guides do, so only `--help` prints it.
    if exit_codes := re.search(r"Exit code \d:.*?(?=\n\n|\Z)", "\n\n".join(rest), re.S):
        yield _escape_cell(" ".join(exit_codes[0].split()))
    flags = {setting.flag for setting in SETTINGS} if parser.prog == "raftdoc serve" else set()
    rows = [_argument_row(each) for each in arguments if each.help and flags.isdisjoint(each.option_strings)]
    if own := [row for row in rows if row not in shared]:
        yield render_table(("Argument", "Description"), own)
    connection_options = _describe_connection_options(parser, shared) if names_shared else ""
    if connection_options:
        yield connection_options
    if flags:
        yield "Every [setting](settings.md) is also a flag."
    for subcommand, its_summary in subcommands:
        yield from _render_command(subcommand, its_summary, shared, names_shared=connection_options is None)


def render_command_index() -> str:
    commands = _subcommands(build_parser())
    rows = [(f"[`{parser.prog}`](#{parser.prog.replace(' ', '-')})", summary) for parser, summary in commands]
    return render_table(("Command", "Purpose"), rows)


def render_connection_options() -> str:
    return render_table(("Option", "Description"), _connection_rows(build_parser()))


def render_commands() -> str:
    root = build_parser()
    shared = _connection_rows(root)
    return "\n\n".join(
        text for parser, summary in _subcommands(root) for text in _render_command(parser, summary, shared)
    )


GENERATORS: dict[str, Callable[[], str]] = {
    "command index": render_command_index,
    "connection options": render_connection_options,
    "commands": render_commands,
    "settings": render_settings,
    "metrics": render_metrics,
    "request errors": render_request_errors,
    "fatal errors": render_fatal_errors,
    "ignored options": render_ignored_options,
    "unsupported options": render_unsupported_options,
    **{f"limits of {name}": partial(render_table, rows[0], rows[1:]) for name, rows in LIMITS.items()},
}


def regenerate_page(text: str) -> str:
    """Return the text of a page with its generated parts rebuilt from the current code."""
    return BLOCK.sub(lambda found: f"{found[1]}\n{GENERATORS[found[2]]()}\n\n{found[3]}", text)


def stale_pages() -> dict[str, str]:
    """Return the regenerated text of each page that is out of date."""
    return {page: new for page in list_pages() if (new := regenerate_page(read_page(page))) != read_page(page)}


if __name__ == "__main__":
    for page, text in stale_pages().items():
        (REPOSITORY / page).write_text(text, encoding="utf-8")
        print(f"rewrote {page}")  # noqa: T201 - the output of this command
