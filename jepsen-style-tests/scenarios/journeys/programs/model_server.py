"""Serves the weight in model.json. It drops its requests on SIGTERM, so Ares must drain it first."""

import json
import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

WEIGHT = json.loads(Path("model.json").read_text())["weight"]
SECONDS_PER_REQUEST = 0.3


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.send_json({"job": int(os.environ["ARES_JOB_ID"])})

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        outputs = [WEIGHT * x for x in request["inputs"]]
        time.sleep(SECONDS_PER_REQUEST)
        if "gate" not in request:
            self.send_json(outputs)
            return
        # Streams the first output at once, and the others when the file `gate` exists.
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for output in outputs:
            event = f"data: {output}\n\n".encode()
            self.wfile.write(b"%x\r\n%s\r\n" % (len(event), event))
            while not os.path.exists(request["gate"]):
                time.sleep(0.1)
        self.wfile.write(b"0\r\n\r\n")

    def send_json(self, value: object) -> None:
        body = json.dumps(value).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingHTTPServer):
    request_queue_size = 128


if __name__ == "__main__":
    Server(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
