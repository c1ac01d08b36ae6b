#!/usr/bin/env python
"""Stands in for the guide's programs: initializes the framework named by PROBE, and records what it chose."""

import json
import os
import sys
from collections.abc import Iterable

from sitecustomize import visible_devices

NODES = int(os.environ["ARES_NODES"])


def report(rank: int, world_size: int, ordinals: Iterable[int], port: int | None) -> None:
    record = {
        "node": os.environ["ARES_NODE"],
        "rank": rank,
        "world_size": world_size,
        "devices": [visible_devices()[ordinal] for ordinal in ordinals],
        "port": port,
        # Launchers overwrite MASTER_PORT, but not this copy of it.
        "job_port": port_of(os.environ["JAX_COORDINATOR_ADDRESS"]),
    }
    with open("reports.jsonl", "a") as reports:
        reports.write(json.dumps(record) + "\n")


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def report_process_group(ordinals: Iterable[int]) -> None:
    import torch
    import torch.distributed as dist

    if not dist.is_initialized():
        report(0, 1, ordinals, None)
        return
    store = dist.distributed_c10d._get_default_store()
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    members = torch.ones(1)
    dist.all_reduce(members)
    report(dist.get_rank(), int(members.item()), ordinals, store.port)
    dist.destroy_process_group()


def probe_torch() -> None:
    import torch

    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    torch.distributed.init_process_group()
    report_process_group([torch.cuda.current_device()])


def probe_lightning() -> None:
    import lightning
    import torch

    trainer = lightning.Trainer(devices=int(os.environ["ARES_GPUS"]) // NODES, num_nodes=NODES, logger=False)
    assert trainer.strategy.root_device.type == "cuda"
    # The part of fit() that precedes moving the model.
    trainer.strategy.launcher.launch(trainer.strategy.setup_environment, trainer=trainer)
    report_process_group([torch.cuda.current_device()])


def probe_deepspeed() -> None:
    from types import SimpleNamespace

    import deepspeed

    # The part of initialize() that precedes moving the model.
    deepspeed.init_distributed()
    engine = SimpleNamespace(local_rank=deepspeed.comm.get_local_rank())
    deepspeed.DeepSpeedEngine._set_distributed_vars(engine, None)
    assert engine.device.type == "cuda"
    report_process_group([engine.device.index])


def probe_trainer() -> None:
    from transformers import TrainingArguments

    arguments = TrainingArguments("out")
    assert arguments.device.type == "cuda"
    report_process_group(range(arguments.n_gpu) if arguments.n_gpu > 1 else [arguments.device.index])


def probe_jax() -> None:
    import jax
    from jax._src.distributed import global_state

    jax.distributed.initialize(num_processes=int(os.environ["WORLD_SIZE"]), process_id=int(os.environ["RANK"]))
    # JAX reaches CUDA from C++, which takes the devices from this setting.
    selected = jax.config.values["jax_cuda_visible_devices"]
    ordinals = range(len(visible_devices())) if selected == "all" else map(int, selected.split(","))
    report(jax.process_index(), jax.process_count(), ordinals, port_of(global_state.coordinator_address))


def probe_mpi() -> None:
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    report(world.rank, world.allreduce(1), [world.Split_type(MPI.COMM_TYPE_SHARED).rank], None)


def probe_ray() -> None:
    import ray

    if NODES == 1:
        ray.init("local", include_dashboard=False)
    else:
        ray.init()
    gpus, port = int(ray.cluster_resources()["GPU"]), port_of(ray.get_runtime_context().gcs_address)

    class Worker:
        def run(self, rank: int) -> None:
            report(rank, gpus, range(len(visible_devices())), port)

    workers = [ray.remote(num_gpus=1, num_cpus=0)(Worker).remote() for _ in range(gpus)]
    ray.get([worker.run.remote(rank) for rank, worker in enumerate(workers)])


def probe_vllm() -> None:
    assert all(device.isdecimal() for device in visible_devices()), "vLLM 0.20 parses each GPU ID with int()"
    report(0, 1, range(int(sys.argv[sys.argv.index("--tensor-parallel-size") + 1])), None)


if __name__ == "__main__":
    globals()[f"probe_{os.environ['PROBE']}"]()
