"""A directory of certificates: `ca.crt` and `ca.key`, plus `NAME.crt` and `NAME.key` for each one the CA has issued."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from raftdoc.platform.current import system
from raftdoc.storage.folder_lock import lock_folder
from raftdoc.storage.folders import add_path_to_errors, describe_dangling_link, make_folder, sync_folder
from raftdoc.tls.authority import CertificateAuthority, CertificateKeyPair, create_authority
from raftdoc.tls.certificates import Certificate, is_issued_by, read_certificates
from raftdoc.tls.contexts import UnusableTlsFile, server_context

CA: Final = "ca"
LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
"""Added to every node certificate, so that a node can also be reached from its own machine."""
REPLACE_CA_HINT: Final = "Replace the CA: `raftdoc cert init --dir DIR` makes a new one"
PRIVATE_MODE: Final = 0o600
PUBLIC_MODE: Final = 0o644
"""The extended attribute in which Linux stores a file's ACL, as set by `setfacl`."""


class CertificateStoreError(ValueError):
    """The operation was rejected, and nothing was written. The message says why, and how to fix it."""


class CertificateReport(NamedTuple):
    file: Path
    certificate: Certificate | None
    faults: tuple[str, ...]


class Store:
    def __init__(self, directory: Path) -> None:
        self._directory = directory

    @property
    def ca_path(self) -> Path:
        """The CA's certificate file, which clients and nodes trust."""
        return self.certificate_path(CA)

    def certificate_path(self, name: str) -> Path:
        return self._directory / f"{name}.crt"

    def key_path(self, name: str) -> Path:
        return self._directory / f"{name}.key"

    def create_ca(self, name: str, *, now_s: float, days: int) -> None:
        """Create a new CA.

        Raises:
            CertificateStoreError: a CA exists. It is never replaced, because that would invalidate everything it has
                issued.
            OSError: the directory cannot be written to.
        """
        try:
            pair = create_authority(name, now_s=now_s, days=days)
        except ValueError as error:
            raise CertificateStoreError(str(error)) from None
        make_folder(self._directory)
        with lock_folder(self._directory):
            self._check_files_absent(CA)
            self._write(CA, pair)

    def issue_for_node(
        self, node: str, hosts: tuple[str, ...], *, now_s: float, days: int, replaces: bool = False
    ) -> Certificate:
        """Write a node's certificate and key. When replacing a certificate without `hosts`, keep its existing hosts.

        Raises:
            CertificateStoreError: the files exist, the CA is missing or has expired, or a host is invalid.
        """
        with lock_folder(self._directory):
            authority = self._load_authority(node, now_s, replaces=replaces)
            if not hosts:
                _reject_dangling_link(self.certificate_path(node))
            if replaces and not hosts and self.certificate_path(node).exists():
                try:
                    hosts = read_certificates(self.certificate_path(node).read_bytes())[0].hosts
                except ValueError:
                    raise CertificateStoreError(
                        f"{self.certificate_path(node)} is damaged: name its hosts with --host"
                    ) from None
            try:
                return self._write(
                    node, authority.issue_for_node(node, (*hosts, *LOOPBACK_HOSTS), now_s=now_s, days=days)
                )
            except ValueError as error:
                raise CertificateStoreError(str(error)) from None

    def issue_for_client(self, name: str, *, now_s: float, days: int, replaces: bool = False) -> Certificate:
        """Write a user's certificate and key. Raises like `issue_for_node`."""
        with lock_folder(self._directory):
            authority = self._load_authority(name, now_s, replaces=replaces)
            try:
                return self._write(name, authority.issue_for_client(name, now_s=now_s, days=days))
            except ValueError as error:
                raise CertificateStoreError(str(error)) from None

    def inspect_all(self, *, now_s: float, warn_days: int) -> list[CertificateReport]:
        """Return all certificates in the directory with their problems, starting with the CA."""
        files = sorted(self._directory.glob("*.crt"), key=lambda file: (file != self.ca_path, file.name))
        return [self._inspect_file(file, now_s, warn_days) for file in files]

    def _inspect_file(self, file: Path, now_s: float, warn_days: int) -> CertificateReport:
        try:
            pem = file.read_bytes()
            certificate = read_certificates(pem)[0]
        except OSError as error:
            return CertificateReport(file, None, (f"it cannot be read: {error.strerror}",))
        except ValueError:
            return CertificateReport(file, None, ("this is no certificate",))
        faults = [certificate.describe_invalidity(now_s)]
        if not faults[0] and certificate.days_left(now_s) < warn_days:
            faults.append("it must be renewed soon")
        # Ignore a damaged CA here, because it is reported in its own entry.
        with suppress(ValueError, OSError):
            if self.ca_path.exists() and not is_issued_by(pem, self.ca_path.read_bytes()):
                faults.append(f"it was not issued by {self.ca_path.name}")
        return CertificateReport(
            file, certificate, tuple(fault for fault in (*faults, *self._find_key_problems(file)) if fault)
        )

    def _find_key_problems(self, file: Path) -> list[str]:
        """Return the problems of the key next to a certificate.

        A missing key is fine, because it may be kept elsewhere.
        """
        key = file.with_suffix(".key")
        if not key.exists():
            return []
        faults = []
        if system.is_open_to_others(key.stat()):
            faults.append(f"others can read {key.name}: chmod 600 {key}")
        try:
            server_context(file, key)
        except UnusableTlsFile as error:
            faults.append(str(error))
        return faults

    def _load_authority(self, name: str, now_s: float, *, replaces: bool) -> CertificateAuthority:
        key, ca_key = self.key_path(name), self.key_path(CA)
        # Safety: most macOS file systems are case-insensitive, so CA.key is ca.key.
        if name == CA or (key.exists() and ca_key.exists() and key.samefile(ca_key)):
            raise CertificateStoreError(f"{name!r} is the name of the CA itself")
        if not replaces:
            self._check_files_absent(name, ": --replace does that")
        try:
            pair = CertificateKeyPair(self.ca_path.read_bytes(), self.key_path(CA).read_bytes())
            authority, own = CertificateAuthority(pair), read_certificates(pair.certificate)[0]
        except FileNotFoundError as error:
            _reject_dangling_link(Path(error.filename))
            raise CertificateStoreError(f"there is no {error.filename}: `raftdoc cert init` makes a CA") from None
        except ValueError as error:
            raise CertificateStoreError(f"{self.ca_path} cannot issue certificates: {error}") from None
        if now_s > own.ends_s:
            raise CertificateStoreError(
                f"{self.ca_path} cannot issue certificates: {own.describe_invalidity(now_s)}. {REPLACE_CA_HINT}"
            )
        return authority

    def _check_files_absent(self, name: str, remedy: str = "") -> None:
        for file in (self.certificate_path(name), self.key_path(name)):
            _reject_dangling_link(file)
            if file.exists():
                raise CertificateStoreError(f"{file} exists, and is not overwritten{remedy}")

    def _write(self, name: str, pair: CertificateKeyPair) -> Certificate:
        key, certificate = files = self.key_path(name), self.certificate_path(name)
        try:
            # Safety: write both files before replacing either. If the disk fills up, the old certificate still needs
            # the old key.
            _write_temporary(key, pair.key, PRIVATE_MODE)
            _write_temporary(certificate, pair.certificate, PUBLIC_MODE)
            # A node that reads both files between the renames finds that they do not match, and retries later.
            for file in files:
                system.replace(_temporary_path(file), file)
        finally:
            for file in files:
                _temporary_path(file).unlink(missing_ok=True)
        sync_folder(self._directory)
        return read_certificates(pair.certificate)[0]


def _reject_dangling_link(file: Path) -> None:
    """Reject a dangling symlink instead of treating the file as missing. A CA's key is often on an unmounted disk."""
    if fault := describe_dangling_link(file):
        raise CertificateStoreError(f"{fault}: mount that disk, or delete the link")


def _temporary_path(file: Path) -> Path:
    return file.with_name(f".{file.name}.new")


def _write_temporary(file: Path, text: bytes, mode: int) -> None:
    """Durably write the new version of a file under a temporary name."""
    new = _temporary_path(file)
    new.unlink(missing_ok=True)
    descriptor = system.open_file(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with add_path_to_errors(file), open(descriptor, "wb") as stream:
        # Preserve the owner and permissions: if nodes run as their own user and root replaces their files, that user
        # must be able to read the new ones.
        with suppress(OSError):
            system.copy_owner_and_permissions(file, descriptor, mode | stat.S_IRGRP)
        stream.write(text)
        stream.flush()
        system.sync(descriptor)
