"""Reads the settings of one node, as declared in `settings`. Precedence: TOML file < RAFTDOC_* variables < flags.

`parse_settings` is pure: it takes layers, and returns Settings or reports all errors. `load_settings` reads the
external inputs (files and the machine's name), and is called once, by the command line. No other module reads the
environment.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from raftdoc.errors import InvalidSettings
from raftdoc.errors.suggestions import did_you_mean
from raftdoc.http.urls import may_hold_secret
from raftdoc.server import setting_values
from raftdoc.server.setting_values import Address
from raftdoc.server.settings import DERIVED, REQUIRED, SETTINGS, SETTINGS_BY_NAME, Settings
from raftdoc.tls.secret_paths import is_surely_path

ENVIRONMENT_PREFIX = "RAFTDOC_"
CONFIG_VARIABLE = "RAFTDOC_CONFIG"
URL_VARIABLE = "RAFTDOC_URL"
TOKEN_VARIABLE = "RAFTDOC_TOKEN"
CLI_ONLY_VARIABLES = frozenset({CONFIG_VARIABLE, URL_VARIABLE, TOKEN_VARIABLE})
"""The variables that configure the command line, and are not settings of a node."""
OBJECT_STORE_TIMEOUTS = {
    f"{store}_{name}": time
    for store in ("AWS", "GOOGLE", "AZURE")
    for name, time in (("READ_TIMEOUT", "2m"), ("TIMEOUT", "1h"))
}
"""The timeouts of requests to object stores. READ_TIMEOUT limits inactivity, and TIMEOUT a whole request.

The library's default for a whole request is 30 seconds, which is too short for a large file at 10 Mbit/s.
"""
OBJECT_STORE_OVERRIDES = {
    "AWS_ENDPOINT_URL": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT"),
    "AWS_ENDPOINT": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"),
    "AWS_ACCESS_KEY_ID": ("AWS_SESSION_TOKEN",),
    "AZURE_STORAGE_SAS_KEY": ("AZURE_STORAGE_ACCOUNT_KEY",),
}
"""For each variable in `backup_credentials`, the node's own variables that would override it or be mixed with it."""
HEARTBEATS_PER_ELECTION_TIMEOUT_MIN = 3
PREVIOUS_LABEL = "previous:"
"""Starts the line of a secret file that holds the previous secret."""
CONFIG_ENCODING = "utf-8-sig"
"""Editors on Windows begin a file with a byte order mark."""


class SettingsLayer(NamedTuple):
    """Raw values by setting name, and the name of their source for messages. Later layers take precedence."""

    source: str
    values: Mapping[str, Any]


def load_settings(flags: Mapping[str, Any], config: Path | None = None) -> Settings:
    """Return this process's settings, from the file (`config` or RAFTDOC_CONFIG), the environment and the flags.

    Raises:
        InvalidSettings: lists every problem found, one sentence each.
    """
    return settings_from_layers(read_layers(flags, config))


def read_layers(flags: Mapping[str, Any], config: Path | None = None) -> list[SettingsLayer]:
    """Return the layers for the file, the environment and the flags.

    Raises:
        InvalidSettings: the file cannot be read.
    """
    if config is None and CONFIG_VARIABLE in os.environ:
        config = Path(os.environ[CONFIG_VARIABLE])
    file_layers = [_file_layer(config)] if config else []
    layers = [*file_layers, environment_layer(os.environ), SettingsLayer("the command line", flags)]
    given = {name: raw for _, values in layers for name, raw in values.items()}
    if not given.keys() >= {"node", "cluster_id"}:
        # An invalid path is reported later, together with the other errors.
        with suppress(ValueError):
            layers.insert(0, identity_layer(setting_values.parse_path(given.get("data"))))
    return layers


def identity_layer(data: Path) -> SettingsLayer:
    """Return the node and cluster names stored in a data directory. A new or unreadable one gives an empty layer.

    Raises:
        StateCorrupt: the directory's identity file is damaged.
    """
    from raftdoc.storage.data_directory import DataDirectory

    try:
        identity = DataDirectory.read_identity(data)
    except OSError:
        return SettingsLayer(str(data), {})
    return SettingsLayer(str(data), {"node": identity.node, "cluster_id": identity.cluster})


def settings_from_layers(layers: Iterable[SettingsLayer]) -> Settings:
    """Return the settings that the layers produce on this machine. Raises like `load_settings`."""
    return _load_secret_file(parse_settings(layers, host=_host_label()))


def notify_socket() -> str | None:
    """Return the socket on which systemd waits for this service to be ready, or None."""
    return os.environ.get("NOTIFY_SOCKET") or None


def otel_variables() -> dict[str, str]:
    """Return the variables that configure OpenTelemetry. By its specification, an empty variable counts as unset."""
    return {name: value.strip() for name, value in os.environ.items() if name.startswith("OTEL_") and value.strip()}


def cli_urls() -> list[str]:
    """Return the comma-separated node URLs in RAFTDOC_URL, for the commands that connect to a cluster."""
    return [url.strip() for url in os.environ.get(URL_VARIABLE, "").split(",") if url.strip()]


def cli_token() -> str | None:
    """Return the token in RAFTDOC_TOKEN, for the commands that connect to a cluster, or None."""
    return os.environ.get(TOKEN_VARIABLE) or None


def cli_tls_ca() -> Path | None:
    """Return the CA file in RAFTDOC_TLS_CA, which commands trust just as a node does, or None."""
    file = os.environ.get(SETTINGS_BY_NAME["tls_ca"].environment_variable)
    return Path(file) if file else None


def set_object_store_timeouts() -> None:
    """Add OBJECT_STORE_TIMEOUTS to this process's environment, except for variables that the user has already set.

    The object store library reads them from the environment, like the rest of its configuration.
    """
    for name, time in OBJECT_STORE_TIMEOUTS.items():
        os.environ.setdefault(name, time)


def environment_for_backups(file: Path | None, data: Path) -> dict[str, str]:
    """Return the environment for backup processes: the node's own, plus the variables in the credentials file.

    Their temporary files go to the data directory, because the rest of a container may be read-only.

    Raises:
        InvalidSettings: the file cannot be read, or a line is not NAME=VALUE. The message does not include the line.
    """
    environment = {"SQLITE_TMPDIR": str(data), **os.environ}
    if file is None:
        return environment
    try:
        lines = file.read_text(encoding=CONFIG_ENCODING).splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidSettings(_describe_read_error("backup_credentials", file, "cannot be read", error)) from None
    given: dict[str, str] = {}
    for number, line in enumerate(lines, start=1):
        name, equals, value = line.strip().partition("=")
        if not name or name.startswith("#"):
            continue
        if not equals or not name.isidentifier():
            raise InvalidSettings(f"backup_credentials {file}, line {number}, must be NAME=VALUE")
        given[name] = value
    overridden = {other for name in given for other in OBJECT_STORE_OVERRIDES.get(name, ())}
    return {name: value for name, value in environment.items() if name not in overridden} | given


def cli_user_directory() -> Path | None:
    """Return the folder in which the commands keep the user's files, or None if the user has no home directory."""
    given = Path(os.environ.get("XDG_CONFIG_HOME", ""))
    try:
        return (given if given.is_absolute() else Path.home() / ".config") / "raftdoc"
    except RuntimeError:
        return None


def environment_layer(environment: Mapping[str, str]) -> SettingsLayer:
    """Return the layer of the variables that begin with RAFTDOC_."""
    values = {
        variable.removeprefix(ENVIRONMENT_PREFIX).lower(): value
        for variable, value in environment.items()
        if variable.startswith(ENVIRONMENT_PREFIX) and variable not in CLI_ONLY_VARIABLES
    }
    return SettingsLayer("the environment (RAFTDOC_*)", values)


def parse_settings(layers: Iterable[SettingsLayer], *, host: str = "localhost") -> Settings:
    """Return the settings that the layers produce. `host` is the default for the setting `host`.

    Raises:
        InvalidSettings: lists every problem found, one sentence each.
    """
    faults: list[str] = []
    given = _merge_layers(layers, faults)
    values = _parse_values(given, faults)
    _fill_derived_defaults(values, host)
    faults.extend(_find_conflicts(values))
    if faults:
        raise InvalidSettings(*faults)
    return Settings(**values)


def _merge_layers(layers: Iterable[SettingsLayer], faults: list[str]) -> dict[str, tuple[str, Any]]:
    """Return the source and the raw value of each given setting. Report unknown names in `faults`."""
    given: dict[str, tuple[str, Any]] = {}
    for source, values in layers:
        for name, raw in values.items():
            if name in SETTINGS_BY_NAME:
                given[name] = (source, _remove_misplaced_settings(source, name, raw, faults))
            else:
                faults.append(f"{source} has an unknown setting {name!r}{did_you_mean(name, SETTINGS_BY_NAME)}")
    return given


def _remove_misplaced_settings(source: str, name: str, raw: Any, faults: list[str]) -> Any:
    """Return a value without the settings that ended up inside its table by mistake. Report those in `faults`.

    In TOML, every line after `[peers]` belongs to that table. But a key there may also be a node that is named like a
    setting.
    """
    if not isinstance(raw, dict):
        return raw
    strays = [
        key for key in raw if key in SETTINGS_BY_NAME and (SETTINGS_BY_NAME[key].is_secret or not _is_address(raw[key]))
    ]
    faults += [f"{key} stands in the table [{name}] of {source}: move it above the first table" for key in strays]
    return {key: value for key, value in raw.items() if key not in strays}


def _is_address(raw: Any) -> bool:
    try:
        setting_values.parse_address(raw)
    except ValueError:
        return False
    return True


def _is_safe_to_print(raw: Any) -> bool:
    """Return whether an invalid value is safe to print: not a table, a multi-line key, or a URL with credentials."""
    if isinstance(raw, list):
        return all(map(_is_safe_to_print, raw))
    text = str(raw)
    return not isinstance(raw, dict) and "\n" not in text and "secret=" not in text and not may_hold_secret(text)


def _parse_values(given: Mapping[str, tuple[str, Any]], faults: list[str]) -> dict[str, Any]:
    """Return the parsed values by name. A missing or invalid setting is omitted, and reported in `faults`."""
    values: dict[str, Any] = {}
    for setting in SETTINGS:
        if setting.name in given:
            source, raw = given[setting.name]
            try:
                values[setting.name] = setting.parse(raw)
            except ValueError as error:
                # Hide paths too: the user may have given the secret itself instead of the path of its file.
                is_hidden = (
                    setting.is_secret or setting.parse is setting_values.parse_path or not _is_safe_to_print(raw)
                )
                shown = "" if is_hidden else f", not {raw!r}"
                if not is_hidden and isinstance(raw, str) and "|" in setting.metavar:
                    shown += did_you_mean(raw, filter(str.islower, setting.metavar.split("|")))
                faults.append(f"{setting.name}, given by {source}, must be {error}{shown}")
        elif setting.default is REQUIRED:
            faults.append(f"{setting.name} is not set: {setting.help} ({setting.flag} {setting.metavar})")
        elif setting.default is not DERIVED:
            values[setting.name] = setting.default
    return values


def _fill_derived_defaults(values: dict[str, Any], host: str) -> None:
    """Fill in the defaults that follow from other settings, where those are known."""
    values.setdefault("host", host)
    if {"node", "peer"} <= values.keys():
        values.setdefault("peers", {values["node"]: values.get("peer_advertise", str(values["peer"]))})
        values.setdefault("peer_advertise", values["peers"].get(values["node"], str(values["peer"])))
    if "http" in values:
        scheme = "https" if values.get("tls_cert") else "http"
        values.setdefault(
            "http_advertise", f"{scheme}://{_advertised_http_address(values['http'], values.get('peer_advertise'))}"
        )


def _advertised_http_address(http: Address, peer_advertise: str | None) -> Address:
    """Return the HTTP address to advertise. A wildcard such as 0.0.0.0 would send every caller to its own machine."""
    own = Address("0.0.0.0", http.port) if http.host == "*" else http
    if not http.is_wildcard or peer_advertise is None:
        return own
    peer = setting_values.parse_address(peer_advertise)
    # A node on 0.0.0.0 does not listen for IPv6, nor one on [::] for IPv4.
    is_other_family = {"0.0.0.0": ":" in peer.host, "::": peer.host.replace(".", "").isdecimal()}.get(http.host)
    return own if peer.is_loopback or peer.is_wildcard or is_other_family else Address(peer.host, http.port)


def _find_conflicts(values: Mapping[str, Any]) -> list[str]:
    """Return the errors in combinations of settings that are individually valid."""
    return [
        fault
        for names, check in _CONSTRAINTS
        if all(name in values for name in names) and (fault := check(*(values[name] for name in names)))
    ]


def _check_client_tls_required(name: str, address: Address | None, insecure: bool, tls_cert: Path | None) -> str:
    if address is None or address.is_loopback or insecure or tls_cert:
        return ""
    return (
        f"{name} {address} can be reached from other machines, but tls_cert is not set: set it, listen on 127.0.0.1, "
        "or set --insecure if something else protects the connections"
    )


def _check_peer_tls_required(peer: Address, insecure: bool, peer_tls: str) -> str:
    if peer.is_loopback or insecure or peer_tls == "require":
        return ""
    return (
        f"peer {peer} can be reached from other machines, but peer_tls is {peer_tls}: set it to require, listen on "
        "127.0.0.1, or set --insecure if something else protects the connections"
    )


def _check_peer_tls_complete(peer_tls: str, certificate: Path | None, key: Path | None, ca: Path | None) -> str:
    files = {"peer_tls_cert": certificate, "peer_tls_key": key, "peer_tls_ca": ca}
    missing = [name for name, file in files.items() if file is None]
    return f"peer_tls is {peer_tls}, but {' and '.join(missing)} not set" if peer_tls != "off" and missing else ""


def _check_tls_complete(certificate: Path | None, key: Path | None, client_ca: Path | None) -> str:
    if bool(certificate) != bool(key):
        return f"{'tls_key' if certificate else 'tls_cert'} is not set: a certificate and its key belong together"
    if client_ca and not certificate:
        return "tls_client_ca is set, but tls_cert is not: clients can show certificates only over HTTPS"
    return ""


def _check_audit_file_set(audit: frozenset[str], file: Path | None) -> str:
    if not audit or file is not None:
        return ""
    return "audit is set, but audit_file is not: nothing would be noted"


def _check_heartbeat_interval(heartbeat_ms: int, election_ms: int) -> str:
    if heartbeat_ms * HEARTBEATS_PER_ELECTION_TIMEOUT_MIN <= election_ms:
        return ""
    return f"heartbeat_interval_ms {heartbeat_ms} must be at most a third of election_timeout_ms {election_ms}"


def _check_node_in_peers(node: str, peers: Mapping[str, str]) -> str:
    return "" if node in peers else f"peers must name this node too: {node!r} is not in {', '.join(peers)}"


def _check_dial_excludes_self(node: str, dial: Mapping[str, str]) -> str:
    return f"dial names this node itself: {node!r}" if node in dial else ""


def _check_secret_required(peer: Address, secret: bytes, secret_file: Path | None) -> str:
    if peer.is_loopback or secret or secret_file:
        return ""
    return (
        f"secret_file is not set, but peer {peer} can be reached from other machines: the nodes need a shared secret "
        "to recognise each other"
    )


def _check_join_or_peers(node: str, peers: Mapping[str, str], join: str) -> str:
    if not join or set(peers) <= {node}:
        return ""
    return "join and peers are both set: use peers for the first nodes of a cluster, and join for every later node"


def _check_single_secret_source(secret: bytes, secret_file: Path | None) -> str:
    return "secret and secret_file are both set: leave out one" if secret and secret_file else ""


def _check_previous_secret(secret: bytes, previous_secret: bytes) -> str:
    if secret or not previous_secret:
        return ""
    return "previous_secret is set without secret: with secret_file, put `previous: OLD` on the file's second line"


def _check_shared_mongo_port(port: int | None, mongo: Address | None, replica_set: str) -> str:
    if port is None or (mongo is not None and mongo.port != port and not replica_set):
        return ""
    return "mongo_shared_port needs mongo with another port, and does not work with mongo_replica_set"


def _check_unique_addresses(peers: Mapping[str, str]) -> str:
    addresses = list(peers.values())
    twice = next((address for address in addresses if addresses.count(address) > 1), None)
    return f"peers has one address for two nodes: {twice}" if twice else ""


_CONSTRAINTS: tuple[tuple[tuple[str, ...], Callable[..., str]], ...] = (
    (("http", "insecure", "tls_cert"), partial(_check_client_tls_required, "http")),
    (("mongo", "insecure", "tls_cert"), partial(_check_client_tls_required, "mongo")),
    (("mongo_shared_port", "mongo", "mongo_replica_set"), _check_shared_mongo_port),
    (("peer", "insecure", "peer_tls"), _check_peer_tls_required),
    (("peer_tls", "peer_tls_cert", "peer_tls_key", "peer_tls_ca"), _check_peer_tls_complete),
    (("tls_cert", "tls_key", "tls_client_ca"), _check_tls_complete),
    (("audit", "audit_file"), _check_audit_file_set),
    (("heartbeat_interval_ms", "election_timeout_ms"), _check_heartbeat_interval),
    (("node", "peers"), _check_node_in_peers),
    (("peers",), _check_unique_addresses),
    (("node", "peers", "join"), _check_join_or_peers),
    (("node", "dial"), _check_dial_excludes_self),
    (("peer", "secret", "secret_file"), _check_secret_required),
    (("secret", "secret_file"), _check_single_secret_source),
    (("secret", "previous_secret"), _check_previous_secret),
)


def _file_layer(config: Path) -> SettingsLayer:
    # Imported lazily: the node of `raftdoc.open` has no configuration file, and each import delays its start.
    import tomllib

    try:
        values = tomllib.loads(config.read_text(encoding=CONFIG_ENCODING))
    except (OSError, UnicodeDecodeError, tomllib.TOMLDecodeError) as error:
        raise InvalidSettings(f"the configuration file {config} cannot be read: {error}") from error
    return SettingsLayer(str(config), values)


def _load_secret_file(settings: Settings) -> Settings:
    if settings.secret_file is None:
        return settings
    secret, previous_secret = read_secrets(settings.secret_file)
    return replace(settings, secret=secret, previous_secret=previous_secret)


def read_secret(file: Path) -> bytes:
    """Return the cluster secret, which is the first line of a file. Raises the same error as `read_secrets`."""
    return read_secrets(file)[0]


def read_secrets(file: Path) -> tuple[bytes, bytes]:
    """Return the cluster secret and the previous one, which is empty unless a rotation is in progress.

    Raises:
        InvalidSettings: the file cannot be read, or has no secret.
    """
    try:
        first, *others = (line.strip() for line in file.read_text(encoding="utf-8").split("\n"))
        # Safety: other lines have always been ignored. Without the label, a comment would become a valid secret.
        labelled = [line.removeprefix(PREVIOUS_LABEL).strip() for line in others if line.startswith(PREVIOUS_LABEL)]
        if labelled[1:] or first.startswith(PREVIOUS_LABEL):
            raise ValueError(f"the secret on the first line, then at most one line that starts with `{PREVIOUS_LABEL}`")
        return setting_values.parse_secret(first), setting_values.parse_secret(labelled[0]) if labelled else b""
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidSettings(_describe_read_error("secret_file", file, "must hold a usable secret", error)) from None
    except ValueError as error:
        raise InvalidSettings(f"secret_file {file} must hold a usable secret: {error}") from None


def _describe_read_error(setting: str, file: Path, fault: str, error: OSError | UnicodeDecodeError) -> str:
    """Describe why a secrets file cannot be read.

    The path is hidden if it may be the secret itself, given by mistake.
    """
    if isinstance(error, UnicodeDecodeError):
        return f"{setting} {file} {fault}: it is not UTF-8"
    if is_surely_path(file):
        return f"{setting} {file} {fault}: {error.strerror}"
    return f"{setting} must be the path of a file that exists"


def _host_label() -> str:
    """Return the machine's name, or "localhost" if that name is not a valid label."""
    try:
        return setting_values.parse_label(socket.gethostname())
    except ValueError:
        return "localhost"
