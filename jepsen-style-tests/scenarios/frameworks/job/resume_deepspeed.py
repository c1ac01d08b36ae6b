"""Trains with ZeRO, whose ranks each save a part of the optimizer, and resumes from what the file `latest` names."""

import argparse
import os
import time

import deepspeed
import torch

STEPS = 150
SAVE_INTERVAL = 25
BATCH_SIZE = 8
CONFIG = {
    "train_micro_batch_size_per_gpu": BATCH_SIZE,
    "optimizer": {"type": "Adam", "params": {"lr": 0.01, "torch_adam": True}},
    "zero_optimization": {"stage": 1, "reduce_bucket_size": 1000, "allgather_bucket_size": 1000},
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output-dir", default="out")
    parser.add_argument("--step-seconds", type=float, default=0)
    options = parser.parse_args()

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
    engine, *_ = deepspeed.initialize(model=model, model_parameters=model.parameters(), config=CONFIG)
    engine.load_checkpoint(options.output_dir)

    for step in range(engine.global_steps + 1, STEPS + 1):
        generator = torch.Generator().manual_seed(step * engine.world_size + engine.global_rank)
        x = torch.randn(BATCH_SIZE, 4, generator=generator).to(engine.device)
        loss = torch.nn.functional.mse_loss(engine(x), x.sum(dim=1, keepdim=True))
        engine.backward(loss)
        engine.step()
        time.sleep(options.step_seconds)
        if step % SAVE_INTERVAL == 0:
            engine.save_checkpoint(options.output_dir)
            print(f"step {step}: loss {loss.item():.2g}", flush=True)

    if engine.global_rank == 0:
        torch.save(model.state_dict(), os.path.join(options.output_dir, "model.pt"))
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
