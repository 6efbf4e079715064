"""Run the board on this machine until Ctrl-C: three nodes, an identity provider, and a server for static files.

    pip install oidc-provider-mock==0.3.4 "authlib<1.10"
    python examples/board/run.py

Nothing here is part of the application, which is the folder `static` and `set_up.py`. The data is temporary.
"""

from __future__ import annotations

import argparse
import json
import logging
import secrets
import shutil
import signal
import tempfile
import threading
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import sha256
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from pathlib import Path
from socketserver import TCPServer
from typing import NamedTuple

import flask
import oidc_provider_mock
from set_up import CLIENT_ID, set_up
from werkzeug.serving import make_server

from raftdoc import Client
from raftdoc.testing import LocalCluster

USERS = {"ada": "Ada Lovelace", "grace": "Grace Hopper", "linus": "Linus Pauling"}


class Board(NamedTuple):
    url: str
    cluster: LocalCluster
    root_password: str


class QuietFileHandler(SimpleHTTPRequestHandler):
    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        pass


def make_provider() -> flask.Flask:
    """Return the mock provider, extended by what real providers offer to pages: CORS, and clients without a secret."""
    provider = oidc_provider_mock.app(
        user_claims=[oidc_provider_mock.User(sub=sub, claims={"name": name}) for sub, name in USERS.items()]
    )

    @provider.before_request
    def add_client_secret() -> None:
        flask.request.environ["HTTP_AUTHORIZATION"] = "Basic " + b64encode(f"{CLIENT_ID}:any".encode()).decode()

    @provider.after_request
    def allow_any_origin(response: flask.Response) -> flask.Response:
        response.access_control_allow_origin = "*"
        return response

    logging.getLogger("werkzeug").setLevel(logging.WARNING)
    return provider


@contextmanager
def serve(server: TCPServer) -> Iterator[str]:
    """Run a server in a thread, and yield its URL."""
    with server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


@contextmanager
def run_board(port: int) -> Iterator[Board]:
    with (
        tempfile.TemporaryDirectory() as site,
        serve(ThreadingHTTPServer(("127.0.0.1", port), partial(QuietFileHandler, directory=site))) as url,
        serve(make_server("127.0.0.1", 0, make_provider(), threaded=True)) as issuer,
        LocalCluster(nodes=3, settings={"cors-origins": url}) as cluster,
    ):
        password = secrets.token_urlsafe()
        with Client(cluster.urls) as client:
            client.create_user("root", password=password, roles=["root"])
        with Client(cluster.urls, user="root", password=password) as client:
            set_up(client, issuer)
            for name in USERS:
                client["board"]["people"].put(sha256(f"board:{name}".encode()).hexdigest(), {})
            client["board"]["teams"].put("design", {"name": "Design", "owner": "board:ada"})
            client["board"]["members"].put("grace", {"team": "design", "user": "board:grace", "joined": True})
        shutil.copytree(Path(__file__).parent / "static", site, dirs_exist_ok=True)
        Path(site, "raftdoc.js").write_bytes((files("raftdoc") / "ui" / "client" / "raftdoc.js").read_bytes())
        config = {"nodes": cluster.urls, "issuer": issuer, "clientId": CLIENT_ID}
        lines = [f"export const {name} = {json.dumps(value)};\n" for name, value in config.items()]
        Path(site, "config.js").write_text("".join(lines))
        yield Board(url, cluster, password)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--port", type=int, default=8090, help="of the board; 0 is any (8090)")
    port = parser.parse_args().port
    # Treat SIGTERM like Ctrl-C, so that the nodes are always stopped with this program.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), run_board(port) as (url, cluster, password):
        for node in cluster.nodes:
            print(f"node {node}: {cluster.url(node)}/ui/, process {cluster.pid(node)}")
        print(f"the password of root: {password}")
        print(f"the users: {', '.join(USERS)}")
        print(f"the board: {url}/", flush=True)
        threading.Event().wait()


if __name__ == "__main__":
    main()
