"""A hook of mkdocs.yml for links that leave docs/, such as those to examples/. They work only in the repository.

With a `repo_url`, they lead there. Without one, the site keeps their text.
"""

from __future__ import annotations

import posixpath
import re
from typing import Any

LINK = re.compile(r"\[([^\]]*)\]\((\.\./[^)]*)\)")


def for_site(markdown: str, page: str, repository: str | None) -> str:
    """Return the text of a page, named from docs/, without relative links to files outside docs/."""

    def replace(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join("docs", posixpath.dirname(page), link[2]))
        if target.startswith("docs/"):
            return link[0]
        return f"[{link[1]}]({repository.rstrip('/')}/blob/main/{target})" if repository else link[1]

    return LINK.sub(replace, markdown)


def on_page_markdown(markdown: str, *, page: Any, config: Any, files: Any) -> str:
    return for_site(markdown, page.file.src_uri, config.repo_url)
