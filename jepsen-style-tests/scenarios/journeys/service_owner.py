"""Bob serves a model on GPUs that others compete for, and changes it while it is called."""

import contextlib
import http.client
import itertools
import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from harness import require

from .lab import SHARED, Journey, Lab, contains, equal, eventually

JOURNEY = Journey()
# Otherwise a cold request may be refused at once, since the background tasks' time limits exceed the hold time.
PREEMPTING = "--priority-class urgent"


class Service:
    """Its model multiplies by a weight, so a response tells which deployment sent it."""

    def __init__(self, lab: Lab, name: str) -> None:
        self.lab, self.name = lab, name
        self.bob = lab.users["bob"].project(name)
        self.ports = itertools.cycle([port + 2 for port in lab.replicas.values()])
        self.token = ""

    def deploy(self, weight: int | None, options: str = "", code: int = 0) -> None:
        """Without a weight, the server crashes as it loads."""
        self.bob.write("model.json", json.dumps({"weight": weight} if weight else {}))
        options = f"--upload --gpus 1 --ready /health {options}"
        self.bob.run(f"ares service deploy {self.name} {options} -- python3 model_server.py", code)
        self.token = self.token or self.bob.json(f"service token create {self.name} --expires 1d")["token"]

    def show(self) -> Any:
        return self.bob.json(f"service show {self.name}")

    def await_instances(self, *generations: int) -> None:
        def have_settled() -> bool:
            instances = [(it["generation"], it["state"]) for it in self.show()["instances"]]
            return instances == [(generation, "READY") for generation in generations]

        eventually(f"{self.name} has ready instances of exactly the generations {generations}", have_settled)

    def post(self, body: object, token: str = "") -> http.client.HTTPResponse:
        """Through each replica in turn."""
        return self.lab.https(next(self.ports), "POST", f"/{self.name}/predict", token or self.token, body)

    def weight(self) -> Any:
        response = self.post({"inputs": [1]})
        body = response.read()
        equal(response.status, 200, f"the status of {body!r}")
        return json.loads(body)[0]

    @contextlib.contextmanager
    def traffic(self) -> Iterator[set[int]]:
        """Keeps three requests in flight, from before the block until after it. Collects the weights that respond."""
        done, weights = threading.Event(), {self.weight()}

        def repeat() -> None:
            while not done.is_set():
                weights.add(self.weight())
            weights.add(self.weight())

        with ThreadPoolExecutor() as threads:
            callers = [threads.submit(repeat) for _ in range(3)]
            try:
                yield weights
            finally:
                done.set()
            for caller in callers:
                caller.result()


@JOURNEY.step
def plain_and_streamed(lab: Lab) -> None:
    service = Service(lab, "stream")
    service.deploy(3, PREEMPTING)
    equal(json.load(service.post({"inputs": [1, 2]})), [3, 6], "the response")
    gate = SHARED / "gate"
    response = service.post({"inputs": [1, 2, 3], "gate": str(gate)})
    equal(response.readline(), b"data: 3\n", "the event that arrives before the others are written")
    gate.touch()
    equal(response.read(), b"\ndata: 6\n\ndata: 9\n\n", "the other events")


@JOURNEY.step
def callers(lab: Lab) -> None:
    service = Service(lab, "private")
    service.deploy(3)
    ann = lab.users["ann"]
    refusal = service.post({"inputs": [1]}, ann.env["ARES_TOKEN"])
    equal((refusal.status, json.load(refusal)["error"]["code"]), (403, "NOT_OWNER"), "the response to Ann")
    equal(service.show()["instances"], [], "the instances after a refused request")
    equal(ann.error("service remove private")["code"], "NOT_OWNER", "Ann's removal")
    service.deploy(3, f"{PREEMPTING} --allow-tenant vision")

    def call_as_ann() -> Any:
        response = service.post({"inputs": [2]}, ann.env["ARES_TOKEN"])
        return response.status != 403 and json.load(response)

    equal(eventually("Ann is admitted", call_as_ann), [6], "the response to Ann")


@JOURNEY.step
def scale_to_zero(lab: Lab) -> None:
    service = Service(lab, "sleepy")
    service.deploy(3, f"{PREEMPTING} --wait --keep-warm 3s")
    service.await_instances()
    asleep = service.show()
    equal(asleep["state"], "IDLE", "the state")
    with ThreadPoolExecutor(8) as threads:
        equal(list(threads.map(lambda _: service.weight(), range(8))), [3] * 8, "the cold responses")
    require(service.show()["last_job"] > asleep["last_job"], "no new instance has started")


@JOURNEY.step
def rollout(lab: Lab) -> None:
    service = Service(lab, "rollout")
    service.deploy(3, "--wait --instances 2")
    service.await_instances(1, 1)
    with service.traffic() as weights:
        service.deploy(5, "--wait --instances 2")
        equal([service.weight() for _ in lab.replicas], [5] * len(lab.replicas), "the responses after --wait")
        service.await_instances(2, 2)
    equal(weights, {3, 5}, "the weights that responded")


@JOURNEY.step
def broken_deployment(lab: Lab) -> None:
    service = Service(lab, "fragile")
    service.deploy(3, "--wait")
    with service.traffic() as weights:
        service.deploy(None, "--wait", code=1)
        equal(service.show()["deployment_failed"], True, "deployment_failed")
        why = eventually("the failure is explained", lambda: service.bob.json("why fragile").get("diagnosis"))
        contains(why["first_error"]["message"], "KeyError: 'weight'")
        contains(lab.get("/services", service.bob.env["ARES_TOKEN"]), "fragile")
        service.bob.run("ares service rollback fragile")
        eventually("the service is ready", lambda: service.show()["state"] == "READY")
    equal(weights, {3}, "the weights that responded")
    equal(service.show()["deployment_failed"], False, "deployment_failed")


@JOURNEY.step
def drained_node(lab: Lab) -> None:
    service = Service(lab, "moving")
    service.deploy(3, f"{PREEMPTING} --wait")
    [node] = [it["node"] for it in service.show()["instances"]]

    def has_moved() -> bool:
        return [(it["node"] != node, it["state"]) for it in service.show()["instances"]] == [(True, "READY")]

    try:
        with service.traffic() as weights:
            lab.users["olga"].run(f"ares node drain {node} --evict-after 10s")
            eventually(f"the instance has left {node}", has_moved)
    finally:
        lab.users["olga"].run(f"ares node resume {node}")
    equal(weights, {3}, "the weights that responded")
