"""Minimises (x - 3)^2 by gradient descent, configured with Hydra."""

from pathlib import Path

import hydra
from omegaconf import DictConfig


def train(config: DictConfig) -> None:
    x = 0.0
    for _ in range(config.steps):
        x -= config.lr * 2 * (x - 3)
    Path("result.txt").write_text(f"lr={config.lr} steps={config.steps} loss={(x - 3) ** 2:.3f}\n")


if __name__ == "__main__":
    hydra.main(version_base="1.3", config_path=".", config_name="config")(train)()
