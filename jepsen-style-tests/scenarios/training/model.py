"""Linear regression with momentum. It is cheap, and gives the same bits on every machine and Python version."""

import hashlib
import math
import random
from dataclasses import dataclass, field

WORLD_SIZE = 2
FEATURES = 8
LEARNING_RATE = 0.001
MOMENTUM = 0.9


@dataclass
class Shard:
    """The dataset of one rank, indexed by step. A sample is a target followed by its features."""

    rank: int

    def __getitem__(self, step: int) -> list[float]:
        generator = random.Random(step * WORLD_SIZE + self.rank)
        return [generator.random() for _ in range(1 + FEATURES)]


@dataclass
class Model:
    step: int = 0
    weights: list[float] = field(default_factory=lambda: [0.0] * FEATURES)
    velocity: list[float] = field(default_factory=lambda: [0.0] * FEATURES)

    def gradient(self, sample: list[float]) -> list[float]:
        target, *features = sample
        error = math.fsum(self.weights[i] * features[i] for i in range(FEATURES)) - target
        return [error * feature for feature in features]

    def update(self, gradient: list[float]) -> None:
        self.step += 1
        for i, slope in enumerate(gradient):
            self.velocity[i] = MOMENTUM * self.velocity[i] - LEARNING_RATE * slope
            self.weights[i] += self.velocity[i]

    def digest(self) -> str:
        return hashlib.sha256(repr(self).encode()).hexdigest()[:16]


def undisturbed_digests(steps: int) -> list[str]:
    """Trains in one process, and returns the model's digest at each step from 0 to `steps`."""
    model = Model()
    digests = [model.digest()]
    for step in range(steps):
        first, second = (model.gradient(Shard(rank)[step]) for rank in range(WORLD_SIZE))
        model.update([first[i] + second[i] for i in range(FEATURES)])
        digests.append(model.digest())
    return digests
