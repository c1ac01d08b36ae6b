"""Fits y = 3x + 1, keeps the best model, and resumes from the last checkpoint in its output directory."""

import argparse
import os
import time

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

EPOCHS = 6
STEPS_PER_EPOCH = 25
BATCH_SIZE = 32


class Line(lightning.LightningModule):
    def __init__(self, lr: float, step_seconds: float) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.lr = lr
        self.step_seconds = step_seconds

    def loss(self, x: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.mse_loss(self.layer(x), 3 * x + 1)

    def training_step(self, x: torch.Tensor) -> torch.Tensor:
        time.sleep(self.step_seconds)
        return self.loss(x)

    def validation_step(self, x: torch.Tensor) -> None:
        loss = self.loss(x)
        self.log("val_loss", loss, sync_dist=True)
        self.print(f"step {self.global_step}: loss {loss:.2g}", flush=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=self.lr, momentum=0.8)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output-dir", default="out")
    parser.add_argument("--lr", type=float, default=0.005)
    parser.add_argument("--epochs", type=int, default=EPOCHS)
    parser.add_argument("--devices", type=int, default=1, help="on each node")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--step-seconds", type=float, default=0.1, help="leaves you time to interrupt the training")
    options = parser.parse_args()

    lightning.seed_everything(0)
    checkpoints = ModelCheckpoint(options.output_dir, monitor="val_loss", save_last=True)
    trainer = lightning.Trainer(
        num_nodes=options.nodes,
        devices=options.devices,
        max_epochs=options.epochs,
        callbacks=[checkpoints],
        num_sanity_val_steps=0,
        enable_progress_bar=False,
        logger=False,
    )
    model = Line(options.lr, options.step_seconds)
    samples = torch.randn(STEPS_PER_EPOCH * BATCH_SIZE * trainer.world_size, 1)
    training, validation = (DataLoader(data, batch_size=BATCH_SIZE) for data in (samples, torch.randn(BATCH_SIZE, 1)))
    trainer.fit(model, training, validation, ckpt_path="last")

    if trainer.is_global_zero:
        torch.save(model.state_dict(), os.path.join(options.output_dir, "model.pt"))
        print(trainer.callback_metrics)
        print(f"slope {model.layer.weight.item():.2f}, best model {os.path.basename(checkpoints.best_model_path)}")


if __name__ == "__main__":
    main()
