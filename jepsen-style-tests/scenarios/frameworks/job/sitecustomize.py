"""Fakes CUDA in every Python process that has this directory in PYTHONPATH, launchers included.

The frameworks discover and select GPUs as on a real node, and gloo stands in for NCCL. No tensor can move to a GPU.
"""

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType, SimpleNamespace
from typing import Any

NODE_GPUS = 8


def visible_devices() -> list[str]:
    ids = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(NODE_GPUS))))
    return ids.split(",") if ids else []


def patch_torch(torch: Any) -> None:
    current = 0

    def set_device(device: Any) -> None:
        nonlocal current
        current = device if isinstance(device, int) else torch.device(device).index
        if not 0 <= current < len(visible_devices()):
            raise RuntimeError(f"CUDA error: invalid device ordinal {current}")

    def init_gloo(backend: object = None, *args: Any, device_id: object = None, **kwargs: Any) -> None:
        init_process_group("gloo", *args, **kwargs)

    for module in (torch.cuda, torch.accelerator):
        module.is_available = lambda: bool(visible_devices())
        module.device_count = lambda: len(visible_devices())
    torch.cuda.set_device = torch.accelerator.set_device_index = set_device
    torch.cuda.current_device = torch.accelerator.current_device_index = lambda: current
    torch.cuda.get_device_properties = lambda device=None: SimpleNamespace(
        name="NVIDIA H100", major=9, minor=0, total_memory=80 << 30
    )
    torch.accelerator.current_accelerator = lambda check_available=False: torch.device("cuda")
    init_process_group, torch.distributed.init_process_group = torch.distributed.init_process_group, init_gloo


def patch_ray(nvidia_gpu: Any) -> None:
    # NVML counts all GPUs of the node, whatever CUDA_VISIBLE_DEVICES says.
    nvidia_gpu.NvidiaGPUAcceleratorManager.get_current_node_num_accelerators = staticmethod(lambda: NODE_GPUS)


PATCHES = {"torch": patch_torch, "ray._private.accelerators.nvidia_gpu": patch_ray}


class PatchingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        PATCHES[self.name](module)


class PatchingFinder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in PATCHES else None
        if spec and spec.origin:
            spec.loader = PatchingLoader(name, spec.origin)
        return spec


sys.meta_path.insert(0, PatchingFinder())
