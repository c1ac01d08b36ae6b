"""TLS with the replicas of a secure cluster, whose CA is known by its certificate or only by its fingerprint."""

from __future__ import annotations

import hashlib
import socket
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ._errors import AresError

# Each replica's certificate has this name, and no agent's: so any address of a replica will do.
REPLICA = "replica.ares.internal"


class Tls:
    def __init__(self, ca: str | Path) -> None:
        self._ca = ca
        self._context: ssl.SSLContext | None = None
        if isinstance(ca, Path):
            self._context = _context()
            try:
                self._context.load_verify_locations(cafile=ca)
            except OSError as error:
                raise AresError(f"ca={str(ca)!r} is neither 32 hex digits nor a certificate: {error}") from error

    def connect(self, plain: Callable[[], socket.socket]) -> socket.socket:
        if self._context is None:
            with plain() as first:
                self._context = self._trusting(first)
        with plain() as connected:
            return self._context.wrap_socket(connected, server_hostname=REPLICA)

    def _trusting(self, connected: socket.socket) -> ssl.SSLContext:
        """Takes the CA's certificate from the chain that a replica shows. Nothing is sent on this connection."""
        blind = _context()
        blind.check_hostname = False
        blind.verify_mode = ssl.CERT_NONE
        with blind.wrap_socket(connected, server_hostname=REPLICA) as shown:
            own = [certificate for certificate in _chain(shown) if fingerprint(certificate) == self._ca]
        if not own:
            raise ssl.SSLCertVerificationError(1, f"its certificate is not of the cluster with the CA {self._ca}")
        context = _context()
        for certificate in own:
            context.load_verify_locations(cadata=certificate)
        return context


def _context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    return context


def _chain(connection: Any) -> list[bytes]:
    if hasattr(connection, "get_unverified_chain"):
        return list(connection.get_unverified_chain())
    # Before Python 3.13 it has no public name.
    return [ssl.PEM_cert_to_DER_cert(it.public_bytes()) for it in connection._sslobj.get_unverified_chain()]


def fingerprint(certificate: bytes) -> str:
    """The first half of the SHA-256 of the public key of a certificate of X.509 version 3; empty for any other."""
    try:
        signed = _values(_values(certificate)[0])[0]
        # Version, serial number, algorithm, issuer, validity and subject come first.
        key = _values(signed)[6]
    except IndexError:
        return ""
    return hashlib.sha256(key).hexdigest()[:32] if signed[0] == 0xA0 else ""


def _values(der: bytes) -> list[bytes]:
    """The contents of the values that follow each other in DER."""
    values = []
    while der:
        length, start = der[1], 2
        if length == 0x80 or der[0] & 0x1F == 0x1F:
            # No certificate has an open length or a long tag, and OpenSSL would find other values than we do.
            return []
        if length > 0x80:
            start += length - 0x80
            length = int.from_bytes(der[2:start], "big")
        values.append(der[start : start + length])
        der = der[start + length :]
    return values
