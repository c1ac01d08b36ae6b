"""Trains with FSDP, saves each rank's shard with torch.distributed.checkpoint, and resumes from the latest save."""

import argparse
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

STEPS = 150
SAVE_INTERVAL = 25
BATCH_SIZE = 8


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output-dir", type=Path, default="out")
    parser.add_argument("--step-seconds", type=float, default=0)
    options = parser.parse_args()

    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Tanh(), torch.nn.Linear(16, 4))
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    def state() -> dict[str, Any]:
        model_state, optimizer_state = get_state_dict(model, optimizer)
        return {"model": model_state, "optimizer": optimizer_state}

    # A save writes its metadata last.
    saves = options.output_dir.glob("step-*/.metadata")
    start = max((int(path.parent.name.removeprefix("step-")) for path in saves), default=0)
    if start:
        saved = state()
        dcp.load(saved, checkpoint_id=options.output_dir / f"step-{start}")
        set_state_dict(model, optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optimizer"])

    for step in range(start + 1, STEPS + 1):
        generator = torch.Generator().manual_seed(step * dist.get_world_size() + dist.get_rank())
        x = torch.randn(BATCH_SIZE, 4, generator=generator)
        loss = torch.nn.functional.mse_loss(model(x), x.flip(1))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(options.step_seconds)
        if step % SAVE_INTERVAL == 0:
            dcp.save(state(), checkpoint_id=options.output_dir / f"step-{step}")
            print(f"step {step}: loss {loss.item():.2g}", flush=True)

    weights = {name: shard.full_tensor() for name, shard in model.state_dict().items()}
    if dist.get_rank() == 0:
        torch.save(weights, options.output_dir / "model.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
