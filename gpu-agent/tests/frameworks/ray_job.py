"""Ray gives each of two workers one GPU of the job. Without GPUs it has to be told how many there are."""
import os

import ray


@ray.remote(num_gpus=1)
class Worker:
    def sees(self):
        return os.environ["CUDA_VISIBLE_DEVICES"]


ray.init("local", num_cpus=2, num_gpus=2, include_dashboard=False)
workers = [Worker.remote() for _ in range(2)]
for rank, seen in enumerate(sorted(ray.get([worker.sees.remote() for worker in workers]), reverse=True)):
    print(f"rank {rank} sees {seen}\n", end="", flush=True)
