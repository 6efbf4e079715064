"""What a reader reports about a file: faults, questions, guesses and hints, collected until the command prints them."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftdoc.tools.transfer.files.bad_file import Question, Unclear

FAULTS_SHOWN: Final = 10


class Hint(NamedTuple):
    """Something that may not be read as the user intends."""

    text: str
    options: tuple[str, ...]
    """They change it; none: only the file can be changed."""
    effect: str
    """What they do."""
    is_better: bool
    """Most callers want that."""

    def __str__(self) -> str:
        return f"{self.text}: {shlex.join(self.options)} {self.effect}"


@dataclass(slots=True)
class Notes:
    """The notes of one import."""

    faults: list[str] = field(default_factory=list)
    """What has to be corrected in the file."""
    fault_count: int = 0
    """There may be more than are kept."""
    questions: list[Question] = field(default_factory=list)
    guesses: list[str] = field(default_factory=list)
    """What was taken for granted."""
    hints: list[Hint] = field(default_factory=list)
    blank_rows: int = 0
    """Left out."""

    substitutes: dict[str, tuple[str, int]] = field(default_factory=dict)
    """What was read in another form than the file has: the first location, and the number of documents."""

    file: str = ""
    """In a folder: the file that is being scanned."""

    def fault(self, text: str) -> None:
        self.fault_count += 1
        if len(self.faults) < FAULTS_SHOWN:
            self.faults.append(f"{self.file}: {text}" if self.file else text)

    def guess(self, text: str) -> None:
        """Take note of a guess; many files of a folder may need the same."""
        if text not in self.guesses:
            self.guesses.append(text)

    def substitute(self, text: str, line: int, file: str = "") -> None:
        """Take note of a document that differs from its file in the way that the text says."""
        file = file or self.file
        place, count = self.substitutes.get(text, (f"line {line} of {file}" if file else f"line {line}", 0))
        self.substitutes[text] = place, count + 1

    def substituted(self) -> list[str]:
        """Return a sentence for each way in which documents differ from the file."""
        return [
            f"{text}: in {place}" if count == 1 else f"{text}: in {count} documents, from {place} on"
            for text, (place, count) in self.substitutes.items()
        ]

    def ask(self, text: str, *answer: str) -> None:
        """Take note of a question, with the options of the more likely answer; one is enough for each option."""
        if all(question.answer[0] != answer[0] for question in self.questions):
            self.questions.append(Question(text, answer))

    def left_out(self) -> list[str]:
        """Return the phrase that counts the empty rows, or no phrase if there were none."""
        return [f"{self.blank_rows} empty row{'s' * (self.blank_rows > 1)} left out"] if self.blank_rows else []

    def check(self) -> None:
        """Raise if the file cannot be read as it is.

        Raises:
            Unclear: with all faults and questions.
        """
        if self.fault_count or self.questions:
            more = self.fault_count - len(self.faults)
            raise Unclear([*self.faults, *([f"and {more} more of this kind"] if more else [])], self.questions)
