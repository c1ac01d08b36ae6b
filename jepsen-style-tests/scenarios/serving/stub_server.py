"""A model server without a model. A POST is a chat completion, and a GET describes the request that arrived.

It is "loading", and responds with 503, while the file $LOADING exists. The CLI's tests use it too.
"""

import json
import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TOKENS = ("Hello", "!")
# A response outlasts several rounds of the controller, so that a drain has to wait for it.
SECONDS_PER_TOKEN = 3


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        headers = {name.lower(): value for name, value in self.headers.items()}
        self.send_json({"job": int(os.environ["ARES_JOB_ID"]), "path": self.path, "headers": headers})

    def do_POST(self) -> None:
        if json.loads(self.rfile.read(int(self.headers["Content-Length"]))).get("stream"):
            self.send_events()
        else:
            time.sleep(SECONDS_PER_TOKEN * len(TOKENS))
            self.send_json({"choices": [{"message": {"content": "".join(TOKENS)}, "finish_reason": "length"}]})

    def send_head(self, headers: dict[str, str]) -> None:
        self.send_response(503 if os.path.exists(os.environ.get("LOADING", "")) else 200)
        for name, value in {**headers, "Set-Cookie": "backend=1"}.items():
            self.send_header(name, value)
        self.end_headers()

    def send_json(self, value: object) -> None:
        body = json.dumps(value).encode()
        self.send_head({"Content-Type": "application/json", "Content-Length": str(len(body))})
        self.wfile.write(body)

    def send_events(self) -> None:
        self.send_head({"Content-Type": "text/event-stream", "Transfer-Encoding": "chunked"})
        for token in TOKENS:
            choice = {"delta": {"content": token}, "finish_reason": "length" if token == TOKENS[-1] else None}
            event = f"data: {json.dumps({'choices': [choice]})}\n\n".encode()
            self.wfile.write(b"%x\r\n%s\r\n" % (len(event), event))
            time.sleep(SECONDS_PER_TOKEN)
        self.wfile.write(b"0\r\n\r\n")


class Server(ThreadingHTTPServer):
    request_queue_size = 128


if __name__ == "__main__":
    Server(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
