"""Fits a line with DistributedDataParallel. Each rank sees different data."""

import os

import torch
import torch.distributed as dist
import torch.distributed.nn  # If PyTorch imports this after init_process_group, the group can never be destroyed.
from torch.nn.parallel import DistributedDataParallel


def train(device: str) -> None:
    torch.manual_seed(dist.get_rank())
    model = DistributedDataParallel(torch.nn.Linear(1, 1).to(device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(100):
        x = torch.randn(32, 1, device=device)
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), 3 * x + 1).backward()
        optimizer.step()

    if dist.get_rank() == 0:
        torch.save(model.module.state_dict(), "model.pt")
        print(f"{dist.get_world_size()} ranks, slope {model.module.weight.item():.2f}")


def main() -> None:
    device = f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu"
    if device != "cpu":
        torch.cuda.set_device(device)
    dist.init_process_group("gloo" if device == "cpu" else "nccl")
    train(device)
    # The model must be gone by now. It keeps gloo's threads alive, and they can hang or abort the process at its exit.
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
