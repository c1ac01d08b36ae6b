"""Fits y = 3x with one Ray actor per GPU, each computing the gradient of its own shard."""

import os
from statistics import mean

import ray


class Shard:
    def __init__(self, index: int, count: int) -> None:
        self.inputs = [x / 1000 for x in range(index, 1000, count)]

    def gradient(self, slope: float) -> float:
        return mean(2 * x * (slope * x - 3 * x) for x in self.inputs)

    def node(self) -> str:
        return os.environ["ARES_NODE"]


ray.init()
gpus = int(os.environ["ARES_GPUS"])
shards = [ray.remote(num_gpus=1, num_cpus=0)(Shard).remote(index, gpus) for index in range(gpus)]
slope = 0.0
for _ in range(20):
    slope -= mean(ray.get([shard.gradient.remote(slope) for shard in shards]))
nodes = set(ray.get([shard.node.remote() for shard in shards]))
print(f"{gpus} GPUs on {len(nodes)} nodes, slope {slope:.2f}")
