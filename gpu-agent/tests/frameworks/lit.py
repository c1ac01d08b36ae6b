"""Lightning trains two steps, with two processes on each machine."""
import os

import lightning
import torch


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch, _):
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


trainer = lightning.Trainer(
    accelerator="cpu", devices=2, num_nodes=int(os.environ["ARES_NODES"]), strategy="ddp", max_steps=2,
    logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.randn(16, 4), batch_size=2))
print(f"rank {trainer.global_rank} of {trainer.world_size}\n", end="", flush=True)
