"""Runs as a job, and prints which GPUs it was given, which device files it may open, and what NVML lists."""

import ctypes
import errno
import json
import os


def may_open(path: str) -> bool:
    try:
        os.close(os.open(path, os.O_RDWR))
    except OSError as error:
        if error.errno == errno.EPERM:
            return False
        # The kernel looks for the driver, which is absent, only after the cgroup has allowed the access.
        if error.errno != errno.ENXIO:
            raise
    return True


def list_gpus() -> list[str]:
    nvml = ctypes.CDLL("libnvidia-ml.so.1")
    count = ctypes.c_uint()
    if nvml.nvmlInit_v2() or nvml.nvmlDeviceGetCount_v2(ctypes.byref(count)):
        raise SystemExit("NVML did not start")
    uuids = []
    for index in range(count.value):
        device = ctypes.c_void_p()
        uuid = ctypes.create_string_buffer(96)
        if nvml.nvmlDeviceGetHandleByIndex_v2(index, ctypes.byref(device)) == 0:
            nvml.nvmlDeviceGetUUID(device, uuid, len(uuid))
            uuids.append(uuid.value.decode())
    return uuids


def main() -> None:
    files = [f"{folder}/{name}" for folder in ("/dev", "/dev/nvidia-caps") for name in os.listdir(folder)]
    devices = [path for path in files if path.startswith("/dev/nvidia") and not os.path.isdir(path)]
    report = {
        "given": [uuid for uuid in os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",") if uuid],
        "open": [path for path in devices if may_open(path)],
        "listed": list_gpus(),
        "in_image": os.path.exists("/in-image"),
    }
    print(json.dumps(report))


if __name__ == "__main__":
    main()
