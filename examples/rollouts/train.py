"""Learns the best of four actions with REINFORCE. Rank 0 serves rollouts, and rank 1 trains and sends new weights."""

import json
import os
import socket
import time
import urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import torch
from torch.distributions import Categorical

HOST, PORT = os.environ["MASTER_ADDR"], int(os.environ["PORT"])
REWARDS = torch.tensor([0.1, 0.3, 0.9, 0.5])
weights = torch.zeros(len(REWARDS), requires_grad=True)


class RolloutHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.respond(Categorical(logits=weights).sample((64,)).tolist() if self.path == "/rollouts" else "ok")

    def do_PUT(self) -> None:
        weights.data = torch.tensor(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.respond("ok")

    def do_DELETE(self) -> None:
        self.respond("ok")
        print(f"the server prefers action {weights.argmax()}, mean reward {weights.softmax(0) @ REWARDS:.1f}")
        raise SystemExit

    def respond(self, value: object) -> None:
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())


def call(method: str, path: str, value: object = None) -> Any:
    body = None if value is None else json.dumps(value).encode()
    with urllib.request.urlopen(urllib.request.Request(f"http://{HOST}:{PORT}{path}", body, method=method)) as response:
        return json.load(response)


def wait_for_server() -> None:
    """Needs no timeout for a crash: if the server's rank fails, Ares stops this one."""
    while True:
        try:
            return socket.create_connection((HOST, PORT)).close()
        except ConnectionRefusedError:
            time.sleep(1)


def train() -> None:
    for _ in range(50):
        actions = torch.tensor(call("GET", "/rollouts"))
        advantages = REWARDS[actions] - REWARDS[actions].mean()
        objective = (Categorical(logits=weights).log_prob(actions) * advantages).mean()
        weights.data += 5 * torch.autograd.grad(objective, weights)[0]
        call("PUT", "/weights", weights.tolist())


if os.environ["RANK"] == "0":
    torch.manual_seed(0)
    HTTPServer((HOST, PORT), RolloutHandler).serve_forever()
else:
    wait_for_server()
    train()
    call("DELETE", "/")  # The job succeeds once every rank has exited with 0.
