"""What `train.py` of docs/guide/distributed-training.md does to begin with, on CPUs."""
import os

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
total = torch.tensor([dist.get_rank() + 1])
dist.all_reduce(total)
line = f"rank {dist.get_rank()} of {dist.get_world_size()}, {os.environ['LOCAL_RANK']} here: {total.item()}\n"
print(line, end="", flush=True)
dist.barrier()
dist.destroy_process_group()
