"""The parsers of setting values. Each takes a string or a TOML value, and raises ValueError if it is not valid.

The error's text completes the sentence "it must be ...".
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, NamedTuple

from raftdoc.http.urls import parse_url
from raftdoc.ids import NodeId

_NAME_PATTERN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,119}")
_BYTES_PATTERN = re.compile(r"(\d+) ?(B|KiB|MiB|GiB)?")
_BYTE_UNITS = {None: 1, "B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
_DURATION_PATTERN = re.compile(r"(\d+) ?(ms|s|m|h)?")
_MS_UNITS = {None: 1, "ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000}
_ORIGIN_PATTERN = re.compile(r"https?://[^/?#\s,]+")
SECRET_BYTES_MIN = 8


class Address(NamedTuple):
    host: str
    """A name or an IP address, without brackets."""
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the address. False for any host name other than localhost."""
        if self.host == "localhost" or self.is_unix:
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False

    @property
    def is_unix(self) -> bool:
        """Whether `host` is the path of a local socket. Only the node of `raftdoc.open` has such addresses."""
        return self.port == 0 and os.path.isabs(self.host)

    @property
    def is_wildcard(self) -> bool:
        return self.host in {"", "*", "0.0.0.0", "::"}


def parse_label(raw: Any) -> str:
    if isinstance(raw, str) and _NAME_PATTERN.fullmatch(raw):
        return raw
    raise ValueError("a name of 1 to 120 letters, digits, '_', '.' and '-', not starting with '.' or '-'")


def parse_optional_label(raw: Any) -> str:
    """Parse a label. An empty string means no label, because a deployment template may leave the value blank."""
    return "" if raw == "" else parse_label(raw)


def parse_node_id(raw: Any) -> NodeId:
    return NodeId(parse_label(raw))


def parse_path(raw: Any) -> Path:
    if isinstance(raw, str) and "\n" in raw:
        # This may be a key that was given instead of its file. Every message about the file would then print it.
        raise ValueError("the path of a file, not its content")
    if isinstance(raw, str) and raw and "\0" not in raw:
        return Path(raw)
    raise ValueError("a path")


def parse_secret(raw: Any) -> bytes:
    # Suppress the encoding error, because it would quote a character of the secret.
    with suppress(UnicodeEncodeError):
        if isinstance(raw, str) and len(raw.encode()) >= SECRET_BYTES_MIN:
            return raw.encode()
    raise ValueError(f"a text of at least {SECRET_BYTES_MIN} bytes")


def parse_bool(raw: Any) -> bool:
    if isinstance(raw, bool):
        return raw
    known = {"true": True, "1": True, "yes": True, "false": False, "0": False, "no": False}
    if isinstance(raw, str) and raw.lower() in known:
        return known[raw.lower()]
    raise ValueError("true or false")


def parse_address(raw: Any) -> Address:
    """Parse `host:port` or `[v6]:port`."""
    if isinstance(raw, str):
        host, colon, port = raw.rpartition(":")
        if host.startswith("[") and host.endswith("]"):
            host = host[1:-1]
        elif ":" in host:
            colon = ""
        if colon and host and re.fullmatch(r"[0-9]{1,5}", port) and 0 < int(port) < 1 << 16:
            return Address(host, int(port))
    raise ValueError("host:port, with a port of 1 to 65535 (an IPv6 host in brackets)")


def parse_reachable_address(raw: Any) -> str:
    parsed = parse_address(raw)
    if parsed.is_wildcard:
        raise ValueError("an address that others can reach: not 0.0.0.0, [::] or *")
    return str(parsed)


def parse_base_url(raw: Any) -> str:
    parse_url(raw)
    return str(raw).rstrip("/")


def parse_host_names(raw: Any) -> frozenset[str]:
    """Parse a comma-separated string, or a list, of host names."""
    names = _split_comma_list(raw)
    if all(_NAME_PATTERN.fullmatch(name) for name in names):
        return frozenset(name.lower() for name in names)
    raise ValueError("names such as db.example.com, without a port, with commas between several")


def parse_networks(raw: Any) -> frozenset[ipaddress.IPv4Network | ipaddress.IPv6Network]:
    """Parse a comma-separated string, or a list, of IP addresses and networks."""
    try:
        return frozenset(map(ipaddress.ip_network, _split_comma_list(raw)))
    except ValueError:
        raise ValueError("IP addresses or networks such as 10.0.0.0/24, with commas between several") from None


def parse_origins(raw: Any) -> frozenset[str]:
    """Parse a comma-separated string, or a list, of web origins."""
    found = _split_comma_list(raw)
    if all(origin == "*" or _ORIGIN_PATTERN.fullmatch(origin) for origin in found):
        return frozenset(found)
    raise ValueError("origins such as https://app.example.com, with commas between several, or *")


def parse_audited_operations(raw: Any) -> frozenset[str]:
    """Parse which operations on documents are audited."""
    if set(verbs := _split_comma_list(raw)) <= {"read", "write"}:
        return frozenset(verbs)
    raise ValueError("read, write or both, with a comma between them")


def _split_comma_list(raw: Any) -> list[str]:
    texts = raw if isinstance(raw, list) else [raw]
    return [part.strip() for text in texts for part in str(text).split(",") if part.strip()]


def parse_node_addresses(raw: Any) -> dict[NodeId, str]:
    """Parse `n1=host:port,n2=host:port`, a list of such strings, or a TOML table."""
    pairs: list[tuple[str, Any]]
    if isinstance(raw, dict):
        pairs = list(raw.items())
    else:
        texts = raw if isinstance(raw, list) else [raw]
        if not all(isinstance(text, str) for text in texts):
            raise ValueError("n1=host:port, with commas between several")
        parts = [part.strip() for text in texts for part in text.split(",") if part.strip()]
        pairs = [(name, value) for name, _, value in (part.partition("=") for part in parts)]
    addresses: dict[NodeId, str] = {}
    for name, value in pairs:
        if name in addresses:
            raise ValueError(f"a list that names each node once; {name!r} is there twice")
        try:
            addresses[parse_node_id(name)] = parse_reachable_address(value)
        except ValueError as error:
            which = repr(name) if _NAME_PATTERN.fullmatch(name) else "a name"
            raise ValueError(f"n1=host:port, with commas between several; of {which}: {error}") from error
    return addresses


def choice_parser(*choices: str) -> Callable[[Any], str]:
    def parse(raw: Any) -> str:
        if raw in choices:
            return str(raw)
        raise ValueError("one of " + ", ".join(choices))

    return parse


def count_parser(least: int, most: int) -> Callable[[Any], int]:
    return _bounded_number_parser(re.compile(r"(\d+)()"), {"": 1}, least, most, "a whole number")


def count_or_auto_parser(most: int) -> Callable[[Any], int | Literal["auto"]]:
    number = count_parser(1, most)

    def parse(raw: Any) -> int | Literal["auto"]:
        try:
            return "auto" if raw == "auto" else number(raw)
        except ValueError as error:
            raise ValueError(f"auto, or {error}") from None

    return parse


def byte_count_parser(least: int, most: int) -> Callable[[Any], int]:
    return _bounded_number_parser(_BYTES_PATTERN, _BYTE_UNITS, least, most, "bytes (67108864 or 64MiB)", "_bytes")


def milliseconds_parser(least: int, most: int) -> Callable[[Any], int]:
    return _bounded_number_parser(
        _DURATION_PATTERN, _MS_UNITS, least, most, "milliseconds (1500, 1500ms, 30s, 5m or 24h)", "_ms"
    )


def _bounded_number_parser(
    pattern: re.Pattern[str], units: dict[Any, int], least: int, most: int, what: str, name: str = ""
) -> Callable[[Any], int]:
    def parse(raw: Any) -> int:
        found = (
            pattern.fullmatch(str(raw).strip()) if isinstance(raw, int | str) and not isinstance(raw, bool) else None
        )
        if found and least <= (number := int(found[1]) * units[found[2]]) <= most:
            return number
        raise ValueError(f"{what} from {format_with_unit(least, name)} to {format_with_unit(most, name)}")

    return parse


def format_with_unit(number: int, name: str) -> str:
    """Format a number in the largest unit that divides it.

    `_bytes` or `_ms` in the setting's name selects the units.
    """
    units = _BYTE_UNITS if "_bytes" in name else _MS_UNITS if name.endswith("_ms") else {}
    for unit, size in sorted(((u, s) for u, s in units.items() if u), key=lambda pair: -pair[1]):
        if number and number % size == 0 and unit != "B":
            return f"{number // size}{unit}"
    return str(number)
