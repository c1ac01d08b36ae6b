"""Requests to whichever replica answers. A change carries a key, so repeating it takes effect once."""

from __future__ import annotations

import contextlib
import http.client
import json
import math
import socket
import ssl
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar
from urllib.parse import urlencode

from ._errors import AresError, Refused, TooLarge, Unreachable
from ._settings import Settings
from ._tls import Tls

T = TypeVar("T")

BODY_BYTES = 4 << 20
CONNECTS_S = 3.0
# A replica waits 10 s for a leader, and a quiet stream says something each 10 s.
ANSWERS_S = 15.0
# It waits 20 s for an agent.
AGENT_ANSWERS_S = 35.0
# Reasons for which one replica refuses for good what another one may take.
OF_ONE_REPLICA = ("HTTP_REFUSED", "CLUSTER_MISMATCH", "TLS_NEEDED")
# A machine that has a job's output does not answer: no other replica would help.
AGENT_SILENT = "NODE_NOT_READY"
BROKEN = (OSError, http.client.HTTPException)


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    query: Mapping[str, object] = field(default_factory=dict)
    body: object = None
    key: str | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    answers_s: float = ANSWERS_S


@dataclass(frozen=True)
class Answer:
    response: http.client.HTTPResponse
    connection: socket.socket

    def close(self) -> None:
        self.response.close()
        self.connection.close()


class Transport:
    def __init__(self, settings: Settings, patience_s: float) -> None:
        self.patience_s = patience_s
        self._settings = settings
        self._tls = Tls(settings.ca) if settings.ca else None
        # The replica that is asked first.
        self._at = settings.servers[0]

    def json(self, request: Request, patience_s: float | None = None) -> Any:
        return self.read(request, lambda response: json.loads(response.read() or "null"), patience_s)

    def read(
        self, request: Request, take: Callable[[http.client.HTTPResponse], T], patience_s: float | None = None
    ) -> T:
        """What `take` makes of the answer. It is called again if the connection breaks meanwhile."""

        def whole(answer: Answer) -> T:
            with contextlib.closing(answer):
                return take(answer.response)

        return self.insist(request, whole, patience_s)

    def insist(
        self,
        request: Request,
        take: Callable[[Answer], T],
        patience_s: float | None = None,
        stop: threading.Event | None = None,
    ) -> T:
        self._refuse_home_array(request)
        stop = stop or threading.Event()
        patience_s = self.patience_s if patience_s is None else patience_s
        headers, body = self._prepared(request)
        until, pause_s, tries = time.monotonic() + patience_s, 0.05, 0
        errors: dict[tuple[str, int], Exception] = {}
        while True:
            at, wait_s = self._at, 0.0
            try:
                return take(self._send(at, request, headers, body))
            except Refused as refusal:
                if not _is_passing(refusal) and refusal.reason not in OF_ONE_REPLICA:
                    raise
                errors[at], wait_s = refusal, (refusal.retry_after_ms or 0) / 1000
            except BROKEN as error:
                errors[at] = error
            servers, tries = self._settings.current_servers(), tries + 1
            self._at = servers[(servers.index(at) + 1) % len(servers) if at in servers else 0]
            is_hopeless = all(it in errors and _is_lasting(errors[it]) for it in servers)
            if is_hopeless and isinstance(errors[at], Refused):
                raise errors[at]
            if tries % len(servers) == 0:
                wait_s, pause_s = max(wait_s, pause_s), min(2 * pause_s, 1.0)
            if is_hopeless or (tries >= len(servers) and time.monotonic() + wait_s > until) or stop.wait(wait_s):
                told = "; ".join(f"{host}:{port}: {error}" for (host, port), error in sorted(errors.items()))
                key = headers.get("Idempotency-Key")
                again = f". Retry with key={key.decode()!r} to find out whether it took effect" if key else ""
                failure = Unreachable(f"no replica accepted {request.method} {request.path} ({told}){again}")
                failure.is_lasting = is_hopeless
                raise failure from errors[at]

    def _refuse_home_array(self, request: Request) -> None:
        array = self._settings.home_array
        # Looking up a task would return an ID that this check cannot recognize.
        suffix = "tasks/" if request.method == "GET" else ""
        if array and request.path.startswith((f"/v1/jobs/{array}/{suffix}", f"/v1/job-names/{array}_")):
            raise AresError(
                f"array {array} is in this task's home cluster, not in this one: "
                "change it from there, or use ARES_JOB_ID for this task"
            )

    def _prepared(self, request: Request) -> tuple[dict[str, bytes], bytes | None]:
        headers = {**request.headers, "Ares-User": self._settings.user, "Ares-Cluster": self._settings.cluster_id}
        if request.method != "GET":
            if request.key is not None and not (request.key.strip() and request.key.isprintable()):
                raise ValueError(f"key={request.key!r}: expected printable text of 1 to 200 bytes")
            headers["Idempotency-Key"] = request.key or new_key()
        body = None
        if isinstance(request.body, bytes):
            headers["Content-Type"], body = "application/octet-stream", request.body
        elif request.body is not None:
            headers["Content-Type"] = "application/json"
            # Tasks get their items as they are written here. Half a surrogate pair becomes an escape, which is refused.
            text = json.dumps(request.body, allow_nan=False, ensure_ascii=False, separators=(",", ":"))
            body = text.encode(errors="backslashreplace")
            if len(body) > BODY_BYTES:
                raise TooLarge(f"the request has {len(body)} bytes; at most {BODY_BYTES}")
        return {name: value.encode() for name, value in headers.items() if value}, body

    def _send(self, server: tuple[str, int], request: Request, headers: dict[str, bytes], body: bytes | None) -> Answer:
        def plain() -> socket.socket:
            return socket.create_connection(server, CONNECTS_S)

        token = self._settings.token()
        proof = {"Authorization": f"Bearer {token}".encode()} if token else {}
        query = {name: json.dumps(it) if isinstance(it, bool) else it for name, it in request.query.items()}
        asked = urlencode({name: value for name, value in query.items() if value is not None}, doseq=True)
        connected = self._tls.connect(plain) if self._tls else plain()
        with contextlib.ExitStack() as undo:
            undo.callback(connected.close)
            connected.settimeout(request.answers_s)
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # As Host a replica takes any address, but only its own names.
            connection = http.client.HTTPConnection(*connected.getpeername()[:2])
            connection.sock = connected
            connection.request(request.method, request.path + (asked and f"?{asked}"), body, {**headers, **proof})
            response = undo.enter_context(connection.getresponse())
            if response.status >= 300:
                raise _refusal(response)
            undo.pop_all()
        return Answer(response, connected)


def _refusal(response: http.client.HTTPResponse) -> Exception:
    text = response.read(1 << 20)
    if response.getheader("Content-Type") == "application/problem+json":
        return Refused(json.loads(text))
    # A proxy, or another program.
    return http.client.HTTPException(f"status {response.status}, and not from Ares: {text[:100]!r}")


def _is_passing(refusal: Refused) -> bool:
    return refusal.retry_after_ms is not None or (refusal.status == 503 and refusal.reason != AGENT_SILENT)


def _is_lasting(error: Exception) -> bool:
    if isinstance(error, Refused):
        return error.reason in OF_ONE_REPLICA
    return isinstance(error, ssl.SSLCertVerificationError)


class Messages:
    """Server-sent events as (name, data). After a break they go on behind the last one, at any replica."""

    def __init__(self, transport: Transport, path: str, query: Mapping[str, object], last: str, endless: bool) -> None:
        self._transport, self._path, self._query, self._last = transport, path, query, last
        self._endless = endless
        self._stop = threading.Event()
        self._answer: Answer | None = None

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        patience_s = None
        while not self._stop.is_set():
            headers = {"Accept": "text/event-stream", "Last-Event-ID": self._last}
            request = Request("GET", self._path, self._query, headers=headers, answers_s=AGENT_ANSWERS_S)
            try:
                self._answer = self._transport.insist(request, lambda answer: answer, patience_s, self._stop)
            except AresError:
                if self._stop.is_set():
                    return
                raise
            # A wrong address shows at the first try; a cluster that has answered comes back.
            patience_s = math.inf if self._endless else None
            with contextlib.closing(self._answer), contextlib.suppress(*BROKEN):
                if not self._stop.is_set():
                    yield from self._read(self._answer.response)
            self._stop.wait(0.05)

    def _read(self, response: http.client.HTTPResponse) -> Iterator[tuple[str, Any]]:
        fields: dict[bytes, bytes] = {}
        while (line := response.readline()).endswith(b"\n"):
            if line != b"\n":
                name, _, value = line[:-1].partition(b": ")
                fields[name] = value
                continue
            # Only a whole message counts as seen.
            self._last = fields[b"id"].decode() if b"id" in fields else self._last
            if b"data" in fields:
                yield fields.get(b"event", b"").decode(), json.loads(fields[b"data"])
            fields = {}

    def close(self) -> None:
        """Ends the iteration, also in another thread."""
        self._stop.set()
        if self._answer:
            with contextlib.suppress(OSError):
                socket.socket.shutdown(self._answer.connection, socket.SHUT_RDWR)


def new_key() -> str:
    """With it a change takes effect once, however often it is sent."""
    return f"python-{uuid.uuid4().hex}"
