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
from raftdoc.gateway.options.ignored import IGNORED_OPTIONS, IgnoredOption
from raftdoc.gateway.options.unsupported import UNSUPPORTED_OPTIONS
from raftdoc.server.crash import exit_code
from raftdoc.server.settings import SETTINGS

from .error_notes import NOTES
from .limit_tables import LIMITS
from .manual import REPOSITORY, find_source_metrics, list_pages, read_page

BLOCK = re.compile(r"(<!-- generated: ([\w -]+) -->\n).*?(<!-- end generated -->)", re.S)
CONNECTION_FLAGS = ("--url", "--user", "--tls-ca", "--tls-cert", "--tls-key", "--secret-file")
USAGE_COLUMNS = 100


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
    rows = [
        (f"`{each.name}`", f"`{each.metavar or 'true|false'}`", each.formatted_default, each.help)
        for each in SETTINGS
        if not each.help.startswith("for tests:")
    ]
    return render_table(("Setting", "Value", "Default", "Description"), rows)


def _is_link_counter(name: str) -> bool:
    """Return whether the metric counts traffic between nodes."""
    return name.startswith(("raftdoc_peer_", "raftdoc_snapshot")) and name.endswith("_total")


def render_metrics() -> str:
    metrics = [each for each in find_source_metrics() if not _is_link_counter(each.name)]
    rows = [(f"`{each.name}`", each.kind, _format_code_list(each.labels), each.help) for each in metrics]
    return render_table(("Metric", "Type", "Labels", "Description"), rows)


def render_link_counters() -> str:
    return _format_code_list(each.name for each in find_source_metrics() if _is_link_counter(each.name))


def render_request_errors() -> str:
    codes: dict[tuple[int, str, str], list[str]] = {}
    for code in sorted(list_error_codes(), key=status_of_code):
        is_retryable = errors.ERROR_CLASSES_BY_CODE.get(code, errors.NotFound).retryable
        meaning = NOTES.get(code, f"{title_of_code(code)}.")
        codes.setdefault((status_of_code(code), "yes" if is_retryable else "", meaning), []).append(code)
    rows = [(_format_code_list(alike), *cells) for cells, alike in codes.items()]
    return render_table(("Code", "Status", "Retryable", "Meaning"), rows)


def list_fatal_errors() -> list[type[errors.Fatal]]:
    """Return the errors that stop a node, without the subclasses that the client creates for a response's code."""
    return [cls for cls in errors.Fatal.__subclasses__() if cls.__module__.startswith("raftdoc.errors")]


def render_fatal_errors() -> str:
    codes: dict[int, list[str]] = {}
    for cls in list_fatal_errors():
        # The constructors differ, and the exit code depends only on the class.
        codes.setdefault(exit_code(cls.__new__(cls)), []).append(cls.code)
    rows = [(status, _format_code_list(sorted(names))) for status, names in sorted(codes.items())]
    return render_table(("Exit code", "Codes"), rows)


def render_ignored_options() -> str:
    names: dict[IgnoredOption, list[str]] = {}
    for name, option in IGNORED_OPTIONS.items():
        names.setdefault(option, []).append(name)
    rows = [
        (_format_code_list(alike), _format_code_list(option.commands) or "all", option.reason)
        for option, alike in names.items()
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
        flag = next(each for each in action.option_strings if each.startswith("--"))
        return flag + {"0": "", "?": f" [{value}]"}.get(str(action.nargs), f" {value}")
    return {"?": f"[{value}]", "*": f"[{value} ...]", "+": f"{value} ..."}.get(str(action.nargs), value)


def _argument_row(action: argparse.Action) -> tuple[str, str]:
    return f"`{_format_argument(action)}`", (action.help or "") % vars(action)


def _connection_rows(root: argparse.ArgumentParser) -> list[tuple[str, str]]:
    """Return the table rows of the shared connection options."""
    cluster = next(parser for parser, _ in _subcommands(root) if parser.prog == "raftdoc cluster")
    arguments = _arguments(next(_subcommands(cluster))[0])
    return [_argument_row(each) for each in arguments for flag in each.option_strings if flag in CONNECTION_FLAGS]


def _format_usage(parser: argparse.ArgumentParser, shared: list[tuple[str, str]]) -> list[str]:
    """Return the command and its arguments, without the connection options and the settings."""
    settings = {setting.flag for setting in SETTINGS} if parser.prog == "raftdoc serve" else set()
    arguments = _arguments(parser)
    positionals = [_format_argument(each) for each in arguments if not each.option_strings]
    options = [
        _format_argument(each) if each.required else f"[{_format_argument(each)}]"
        for each in arguments
        if each.option_strings and settings.isdisjoint(each.option_strings) and _argument_row(each) not in shared
    ]
    return [parser.prog, *positionals, *options, *(["[SETTINGS]"] if settings else [])]


def _wrap_usage(parts: Sequence[str]) -> str:
    """Return an indented code block, with no line break inside an option."""
    lines = [f"    {parts[0]}"]
    for part in parts[1:]:
        if len(f"{lines[-1]} {part}") > USAGE_COLUMNS:
            lines.append(" " * 7)
        lines[-1] += f" {part}"
    return "\n".join(lines)


def _describe_command(parser: argparse.ArgumentParser, summary: str) -> str:
    """Return the first paragraph of the command's help."""
    first = (parser.description or f"{summary[:1].upper()}{summary[1:]}.").strip().partition("\n\n")[0]
    return _escape_cell(" ".join(first.split()))


def _render_command(parser: argparse.ArgumentParser, summary: str, shared: list[tuple[str, str]]) -> Iterator[str]:
    yield f"## {parser.prog}"
    yield _describe_command(parser, summary)
    items = [
        f"- `{' '.join(_format_usage(subcommand, shared))}`: {_describe_command(subcommand, its_summary)}"
        for subcommand, its_summary in _subcommands(parser)
    ]
    yield "\n".join(items) or _wrap_usage(_format_usage(parser, shared))


def render_connection_options() -> str:
    return render_table(("Option", "Description"), _connection_rows(build_parser()))


def render_commands() -> str:
    root = build_parser()
    shared = _connection_rows(root)
    return "\n\n".join(
        text for parser, summary in _subcommands(root) for text in _render_command(parser, summary, shared)
    )


GENERATORS: dict[str, Callable[[], str]] = {
    "connection options": render_connection_options,
    "commands": render_commands,
    "settings": render_settings,
    "metrics": render_metrics,
    "link counters": render_link_counters,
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
