"""Usage: cpu_time.py FILE COMMAND...

Runs the command and writes its CPU seconds to FILE. Unlike `time`, it also counts daemons that outlive their parent.
"""

import ctypes
import os
import signal
import subprocess
import sys
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36


def main() -> int:
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    command = subprocess.Popen(sys.argv[2:])
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda *_: os.kill(command.pid, signal.SIGTERM))
    with Path(sys.argv[1]).open("w") as report:
        pid = status = 0
        while pid != command.pid:
            pid, status = os.wait()
        times = os.times()
        print(round(times.children_user + times.children_system), file=report)
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main())
