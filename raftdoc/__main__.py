"""`python -m raftdoc` is the `raftdoc` command."""

import sys

from raftdoc.platform.distributions import SERVER_HINT, has_server

if __name__ == "__main__":
    if not has_server():
        sys.exit(f"raftdoc: {SERVER_HINT}")
    from raftdoc.cli.main import main

    sys.exit(main())
