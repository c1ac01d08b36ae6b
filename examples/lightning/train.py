"""Saves a checkpoint periodically and when preempted, and resumes from it."""

import os
import signal
import subprocess
import sys
import time

import lightning
import torch
from torch.utils.data import DataLoader

STEPS = 200
CHECKPOINT_INTERVAL = 50


class Line(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, x: torch.Tensor) -> torch.Tensor:
        time.sleep(0.1)  # Leaves you time to preempt the job.
        return torch.nn.functional.mse_loss(self.layer(x), 3 * x + 1)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.05)


class AresCheckpoint(lightning.Callback):
    """Needs --checkpoint-signal USR1, because Lightning handles SIGTERM itself."""

    preempted = False

    def on_train_start(self, trainer: lightning.Trainer, *_: object) -> None:
        signal.signal(signal.SIGUSR1, self.on_signal)
        trainer.print(f"starting at step {trainer.global_step}", flush=True)

    def on_signal(self, *_: object) -> None:
        self.preempted = True

    def on_train_batch_end(self, trainer: lightning.Trainer, *_: object) -> None:
        # The signal reaches each rank at a different time, but all must save at the same step.
        stop = trainer.strategy.reduce_boolean_decision(self.preempted, all=False)
        if stop or trainer.global_step % CHECKPOINT_INTERVAL == 0:
            path = f"runs/{os.environ['ARES_JOB_ID']}/step-{trainer.global_step}.ckpt"
            trainer.save_checkpoint(path)
            if trainer.is_global_zero:
                subprocess.run(["ares", "checkpoint", "done", path], check=True)
            trainer.strategy.barrier()
        if stop:
            sys.exit(f"preempted at step {trainer.global_step}")


def main() -> None:
    lightning.seed_everything(0)
    trainer = lightning.Trainer(
        num_nodes=int(os.environ["ARES_NODES"]),
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        max_steps=STEPS,
        callbacks=[AresCheckpoint()],
        enable_checkpointing=False,
        enable_progress_bar=False,
        logger=False,
    )
    model = Line()
    data = DataLoader(torch.randn(4096, 1), batch_size=32)
    trainer.fit(model, data, ckpt_path=os.environ.get("ARES_RESTORE_FROM") or None)
    trainer.print(f"finished at step {trainer.global_step}, slope {model.layer.weight.item():.2f}")


if __name__ == "__main__":
    main()
