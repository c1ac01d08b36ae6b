"""Chat completions through the stock `openai` client. Retries are off, so a lost request is an exception."""

import contextlib
import itertools
import ssl
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import openai  # type: ignore[import-not-found, unused-ignore]
from harness import Failure, require
from harness.waiting import TIMEOUT

from .serving_testbed import REPLICAS, ServingTestbed

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MESSAGES = [{"role": "system", "content": "Chat."}, {"role": "user", "content": "Hi"}]
EXPECTED = ("Hello!", "length")
THREADS = ThreadPoolExecutor(64)


class Caller:
    """Calls one service with a service token, through each of the replicas in turn."""

    def __init__(self, bed: ServingTestbed, service: str, replicas: Sequence[str] = REPLICAS) -> None:
        token = bed.ares("service", "token", "create", service, "--expires=1d")
        trust = ssl.create_default_context(cafile=bed.dir / REPLICAS[0] / "ca.pem")
        http = openai.DefaultHttpxClient(verify=trust, trust_env=False)
        options = {"api_key": token, "max_retries": 0, "timeout": TIMEOUT, "http_client": http}
        clients = [openai.OpenAI(base_url=f"{bed.url(replica, service)}/v1", **options) for replica in replicas]
        self.routes = itertools.cycle(itertools.product(clients, (False, True)))
        self.responses: list[str] = []

    def call(self) -> None:
        client, stream = next(self.routes)
        try:
            response = client.chat.completions.create(
                model=MODEL, messages=MESSAGES, max_tokens=2, temperature=0, stream=stream
            )
            choices = [choice for chunk in response for choice in chunk.choices] if stream else response.choices
        except openai.APIError as error:
            raise Failure(f"{client.base_url}, {stream=}: {error!r} {error.__cause__ or ''}") from error
        text = "".join((choice.delta if stream else choice.message).content or "" for choice in choices)
        require(choices and (text, choices[-1].finish_reason) == EXPECTED, f"{client.base_url} returned {choices}")
        self.responses.append(text)

    def is_refused(self) -> bool:
        """Whether a request gets a 503 with `Retry-After`, long before the hold time is over."""
        client, _ = next(self.routes)
        try:
            client.with_options(timeout=60).chat.completions.create(model=MODEL, messages=MESSAGES, max_tokens=2)
        except openai.APIStatusError as error:
            return bool(error.status_code == 503 and "retry-after" in error.response.headers)
        return False

    def start(self, count: int) -> list[Future[None]]:
        return [THREADS.submit(self.call) for _ in range(count)]

    @contextlib.contextmanager
    def keep_calling(self) -> Iterator[None]:
        """Keeps two requests in flight, from before the block until after it."""
        done = threading.Event()

        def repeat() -> None:
            while not done.is_set():
                self.call()
            self.call()

        loops = [THREADS.submit(repeat) for _ in range(2)]
        try:
            self.call()
            yield
        finally:
            done.set()
        join(loops)


def join(requests: list[Future[None]]) -> None:
    for request in requests:
        request.result()
