"""What `raftdoc import` tells of a file: what it took for granted, what it has to ask, and what else could be had."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from raftdoc.cli.commands import complain, typed_again
from raftdoc.tools.transfer.files.bad_file import Unclear
from raftdoc.tools.transfer.files.names import STANDARD
from raftdoc.tools.transfer.files.notes import Hint


def ask(error: Unclear) -> None:
    """Show all faults of a file, all questions, and the command that answers them in the more likely way."""
    complain(*error.faults)
    if error.questions:
        complain(*(question.text for question in error.questions))
        complain("nothing was created. If the answers in this command are right, run it; else change them:")
        show_command([option for question in error.questions for option in question.answer])
    else:
        complain("nothing was created: correct the file, then run the same command again")


def advise(hints: Sequence[Hint], again: str, *, is_alone: bool = True, has_rules: bool = False) -> None:
    """Show what may not be as the caller means it, and the command that reads the file in that way.

    `again`: the option with which it is run again. `is_alone`: the collection has no other documents.
    `has_rules`: it has indexes or a schema.
    """
    complain(*map(str, hints))
    better = [hint.options for hint in hints if hint.is_better]
    if better:
        types = ",".join(kind for option, *kinds in better for kind in kinds if option == "--type")
        flags = [option for option, *kinds in better if not kinds]
        lost = ["the older documents"] * (not is_alone) + ["the indexes and the schema"] * has_rules
        warning = f" ({again} deletes {', '.join(lost)}, too)" if lost else ""
        complain(f"most callers want this command instead{warning}:")
        show_command([*flags, *(["--type", types] if types else []), *([] if again in sys.argv else [again])])


def show_command(options: Sequence[str]) -> None:
    # What came from a pipe has to come again.
    pipe = "... | " if STANDARD in sys.argv else ""
    command = typed_again(options, without=["--keep"] if "--drop" in options else [])
    print(f"  {pipe}{command}", file=sys.stderr, flush=True)
