"""Serves a small language model on the CPU, and calls it through cold starts, preemption, rollouts and faults.

Runs ARES_BIN, or else the debug build. Needs the Python packages of `transformers[serving]`; with --stub, only openai.
"""

import argparse
import shlex
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from harness import Failure

from .scenarios import NAMES, Scenarios
from .serving_testbed import HERE, ServingTestbed
from .traffic import MODEL


def model_server() -> str:
    import huggingface_hub as hub  # type: ignore[import-not-found, unused-ignore]

    try:
        hub.snapshot_download(MODEL, allow_patterns=["*.json", "*.safetensors", "*.txt"])
    except OSError as error:
        print(f"SKIPPED: serving a real model, which needs {MODEL}: {error}")
        sys.exit()
    variables = ["OMP_NUM_THREADS=1", "HF_HUB_OFFLINE=1", f"HF_HUB_CACHE={hub.constants.HF_HUB_CACHE}"]
    command = shlex.join([*variables, str(Path(sys.executable).with_name("transformers")), "serve", MODEL])
    return f"exec env {command} --device cpu --dtype float32 --host 127.0.0.1 --port $PORT"


def stub_server() -> str:
    return f"sleep 5; exec {shlex.join([sys.executable, str(HERE / 'stub_server.py')])}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stub", action="store_true", help="serve fixed responses instead of a model")
    parser.add_argument("--scenarios", nargs="+", choices=NAMES, default=NAMES, help="run only these")
    args = parser.parse_args()
    server = stub_server() if args.stub else model_server()

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    bed = ServingTestbed(Path(tempfile.mkdtemp(prefix="ares-serving-")).resolve())
    scenarios = Scenarios(bed, server)
    try:
        with bed:
            for name in (name for name in NAMES if name in args.scenarios):
                print(f"{name}: ", end="", flush=True)
                print(getattr(scenarios, name.replace("-", "_"))(), flush=True)
            bed.ares("verify")
    except Failure as failure:
        sys.exit(f"INVALID: {failure}. Logs are in {bed.dir}")
    shutil.rmtree(bed.dir)
    print("VALID")
