"""Measures the service proxy beside nginx: latency, held requests, memory for streams, and elections under load.

Starts its own secure cluster of ARES_BIN on loopback, with another nginx as the instance. Prints a JSON line for each
measurement, and exits with 1 if one misses its target.
"""

import argparse
import asyncio
import json
import resource
import shutil
import signal
import socket
import statistics
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from harness import require, until
from harness.processes import resident_kib
from scenarios.serving.serving_testbed import NODES, ServingTestbed

MAX_EXTRA_MS = 2
MAX_STREAMS_MIB = 100
STREAMS = 1000
BURST = 600
HELD_BY_NEIGHBOUR = 2000
LATENCY_SAMPLES = 1000
SATURATING_CONNECTIONS = 256
PIPELINE_DEPTH = 4
TIMEOUT = 600

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class BenchmarkTestbed(ServingTestbed):
    """Uses the default election timeout."""

    replica_options = ()

    def term(self) -> int:
        return max(int(replica["term"]) for replica in self.json("cluster", "status"))

    def rss_mib(self, *names: str) -> float:
        return sum(resident_kib(self.processes[name].pid) for name in names) / 1024


@dataclass
class Target:
    url: str
    token: str

    def request(self, path: str) -> bytes:
        headers = f"Host: localhost\r\nAuthorization: Bearer {self.token}\r\n"
        return f"GET {urlsplit(self.url).path}{path} HTTP/1.1\r\n{headers}\r\n".encode()

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Connection]:
        reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(self.url).port)
        try:
            yield reader, writer
        finally:
            writer.close()
            # Otherwise the socket stays open while the caller blocks.
            await asyncio.sleep(0)


async def read_ok(reader: asyncio.StreamReader) -> None:
    """Reads a successful response up to the first byte of its body."""
    head = await reader.readuntil(b"\r\n\r\n")
    require(head.startswith(b"HTTP/1.1 200"), head.decode())
    await reader.readexactly(1)


def nginx_config(directory: Path, name: str, http: str) -> Path:
    temporary = " ".join(f"{kind}_temp_path temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    path = directory / f"{name}.conf"
    path.write_text(
        f"daemon off; master_process off; pid {name}.pid; error_log stderr; events {{ worker_connections 4096; }}\n"
        f"http {{ access_log off; keepalive_requests 1000000; {temporary} {http} }}\n"
    )
    return path


def instance_command(bed: BenchmarkTestbed, nginx: str, name: str) -> list[str]:
    """An nginx that starts once the file NAME.go exists."""
    locations = "location / { return 200 x; } location /stream { root .; limit_rate 300; postpone_output 0; }"
    config = nginx_config(bed.dir, name, f"server {{ include {name}.listen; {locations} }}")
    script = f'until [ -e "$1/{name}.go" ]; do sleep 0.1; done; echo "listen 127.0.0.1:$PORT;" >"$1/{name}.listen"'
    return ["sh", "-c", f'{script}; exec "$0" -p "$1" -c "$2"', nginx, str(bed.dir), str(config)]


def deploy(bed: BenchmarkTestbed, replica: str, name: str, *args: str) -> Target:
    bed.ares("service", "deploy", name, "--ready=/", *args)
    return Target(bed.url(replica, name), bed.ares("service", "token", "create", name, "--expires=1h"))


def start_targets(bed: BenchmarkTestbed, nginx: str, replica: str) -> dict[str, Target]:
    (bed.dir / "stream").write_bytes(bytes(2**20))
    (bed.dir / "bench.go").touch()
    ares = deploy(bed, replica, "bench", "--instances=1", "--", *instance_command(bed, nginx, "bench"))
    until("the instance is ready", lambda: "READY" in bed.instances("bench").values(), timeout=120)
    instance = (bed.dir / "bench.listen").read_text().split()[1].rstrip(";")

    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    proxy = 'proxy_pass http://instance; proxy_http_version 1.1; proxy_set_header Connection ""; proxy_buffering off;'
    upstream = f"upstream instance {{ server {instance}; keepalive 16; }}"
    config = nginx_config(bed.dir, "proxy", f"{upstream} server {{ listen {address}; location / {{ {proxy} }} }}")
    bed.spawn("nginx", nginx, "-p", bed.dir, "-c", config)
    until("nginx listens", (bed.dir / "proxy.pid").exists, timeout=60)
    urls = {"direct": f"http://{instance}", "nginx": f"http://{address}", "ares": ares.url}
    return {name: Target(url, ares.token) for name, url in urls.items()}


async def median_ms(targets: dict[str, Target], count: int, pause: float) -> dict[str, float]:
    """The targets take turns, so that the host's load affects them alike."""
    samples: dict[str, list[float]] = {name: [] for name in targets}
    async with AsyncExitStack() as stack:
        connections = {name: await stack.enter_async_context(target.connect()) for name, target in targets.items()}
        for _ in range(count):
            await asyncio.sleep(pause)
            for name, (reader, writer) in connections.items():
                request, start = targets[name].request("/"), time.perf_counter()
                writer.write(request)
                await read_ok(reader)
                samples[name].append(time.perf_counter() - start)
    return {name: 1000 * statistics.median(times) for name, times in samples.items()}


async def send_many(stack: AsyncExitStack, target: Target, count: int) -> list[asyncio.StreamReader]:
    readers = []
    for _ in range(count):
        reader, writer = await stack.enter_async_context(target.connect())
        # At once, since the proxy closes a connection that stays silent.
        writer.write(target.request("/"))
        readers.append(reader)
    return readers


async def burst_ms(bed: BenchmarkTestbed, target: Target, cold_service: str = "") -> float:
    """Until the last response. A cold service starts once all requests are held, and is timed from its first."""

    async def arrival(reader: asyncio.StreamReader) -> float:
        await read_ok(reader)
        return time.perf_counter()

    async with AsyncExitStack() as stack:
        start = time.perf_counter()
        readers = await send_many(stack, target, BURST)
        if cold_service:
            until("the requests are held", lambda: bed.requests(cold_service, "held") == BURST, timeout=60)
            (bed.dir / f"{cold_service}.go").touch()
        times = await asyncio.gather(*map(arrival, readers))
    return 1000 * (max(times) - (min(times) if cold_service else start))


def max_connections() -> int:
    """What one account may open to a service listener, less a few for the other measurements."""
    max_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return max(max_files - 4096, max_files // 2) // 8 - 8


async def median_ms_beside_held(bed: BenchmarkTestbed, replica: str, targets: dict[str, Target]) -> dict[str, float]:
    """While another service holds requests, since it never becomes ready. They even share their owner's limits."""
    stuck = deploy(bed, replica, "stuck", "--", "sleep", "3600")
    held = min(HELD_BY_NEIGHBOUR, max_connections())
    async with AsyncExitStack() as stack:
        await send_many(stack, stuck, held)
        until(f"{held} requests are held", lambda: bed.requests("stuck", "held") == held, timeout=60)
        medians = await median_ms(targets, LATENCY_SAMPLES, pause=0)
    until("the held requests are dropped", lambda: bed.requests("stuck", "held") == 0, timeout=60)
    return {**medians, "held": held}


async def open_streams(bed: BenchmarkTestbed, target: Target, process: str) -> dict[str, float]:
    proxy_mib, agents_mib, start = bed.rss_mib(process), bed.rss_mib(*NODES), time.monotonic()
    async with AsyncExitStack() as stack:
        readers = []
        for _ in range(STREAMS):
            reader, writer = await stack.enter_async_context(target.connect())
            writer.write(target.request("/stream"))
            readers.append(reader)
        await asyncio.gather(*map(read_ok, readers))
        seconds = time.monotonic() - start
        await asyncio.gather(*(reader.readexactly(1000) for reader in readers))
        return {
            "proxy_mib": bed.rss_mib(process) - proxy_mib,
            "agents_mib": bed.rss_mib(*NODES) - agents_mib,
            "seconds_to_open": seconds,
        }


async def saturate(target: Target, seconds: float) -> float:
    """Returns the responses per second."""
    start, batch = time.monotonic(), target.request("/") * PIPELINE_DEPTH

    async def client() -> int:
        responses = 0
        async with target.connect() as (reader, writer):
            while time.monotonic() < start + seconds:
                writer.write(batch)
                for _ in range(PIPELINE_DEPTH):
                    await read_ok(reader)
                responses += PIPELINE_DEPTH
        return responses

    counts = await asyncio.gather(*(client() for _ in range(SATURATING_CONNECTIONS)))
    return sum(counts) / (time.monotonic() - start)


def report(name: str, values: dict[str, float]) -> dict[str, float]:
    print(json.dumps({name: {key: round(value, 2) for key, value in values.items()}}), flush=True)
    return values


async def measure(bed: BenchmarkTestbed, nginx: str, seconds: float) -> bool:
    leader = bed.leader()
    targets = start_targets(bed, nginx, leader)
    latency = report("median_ms", await median_ms(targets, LATENCY_SAMPLES, pause=0))
    report("median_ms_after_idle", await median_ms(targets, 15, pause=2))
    beside_held = report("median_ms_beside_held", await median_ms_beside_held(bed, leader, targets))
    cold = deploy(bed, leader, "cold", "--", *instance_command(bed, nginx, "cold"))
    bursts = {name: await burst_ms(bed, targets[name]) for name in ("nginx", "ares")}
    report("burst_ms", {**bursts, "ares_held": await burst_ms(bed, cold, "cold")})
    report("streams_nginx", await open_streams(bed, targets["nginx"], "nginx"))
    streams = report("streams_ares", await open_streams(bed, targets["ares"], leader))
    leader, term = bed.leader(), bed.term()
    rate = await saturate(Target(bed.url(leader, "bench"), targets["ares"].token), seconds)
    saturation = report("saturation", {"responses_per_second": rate, "term_before": term, "term_after": bed.term()})
    return (
        all(medians["ares"] - medians["nginx"] <= MAX_EXTRA_MS for medians in (latency, beside_held))
        and streams["proxy_mib"] + streams["agents_mib"] <= MAX_STREAMS_MIB
        and saturation["term_after"] == term
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nginx", default="nginx", help="the nginx program")
    parser.add_argument("--seconds", type=float, default=10, help="how long to saturate the leader's proxy")
    args = parser.parse_args()
    nginx = shutil.which(args.nginx) or parser.error(f"{args.nginx} is not installed")
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="ares-proxy-") as directory, BenchmarkTestbed(Path(directory)) as bed:
        return 0 if asyncio.run(asyncio.wait_for(measure(bed, nginx, args.seconds), TIMEOUT)) else 1
