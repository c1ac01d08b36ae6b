"""Teaches a tiny GPT-2 to count. A restarted job resumes from the Trainer's latest checkpoint."""

import contextlib
import os
import subprocess
import time

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainerState, TrainingArguments


class AresCheckpoint(TrainerCallback):
    def on_save(self, args: TrainingArguments, state: TrainerState, *_: object, **__: object) -> None:
        path = f"{args.output_dir}/checkpoint-{state.global_step}"
        if state.best_model_checkpoint not in (None, path):
            # Ares also keeps what a checkpoint links to. At the top, the Trainer would take the link for an adapter.
            os.makedirs(f"{path}/keep", exist_ok=True)
            with contextlib.suppress(FileExistsError):
                os.symlink(os.path.relpath(state.best_model_checkpoint, f"{path}/keep"), f"{path}/keep/best")
        # Every rank writes a part of the checkpoint.
        args.distributed_state.wait_for_everyone()
        if state.is_world_process_zero:
            subprocess.run(["ares", "checkpoint", "done", path], check=True)
            print(f"saved step {state.global_step}", flush=True)


class Demo(TrainerCallback):
    def on_train_begin(self, args: TrainingArguments, state: TrainerState, *_: object, **__: object) -> None:
        print(f"starting at step {state.global_step}", flush=True)

    def on_step_end(self, *_: object, **__: object) -> None:
        time.sleep(0.1)  # Leaves you time to requeue the job.


def main() -> None:
    args = TrainingArguments(
        output_dir=f"runs/{os.environ['ARES_JOB_ID']}",
        max_steps=150,
        save_steps=25,
        learning_rate=1e-2,
        use_cpu=not torch.cuda.is_available(),
        disable_tqdm=True,
        report_to="none",
    )
    torch.manual_seed(0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=10, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0))
    sequences = [[(start + i) % 10 for i in range(8)] for start in range(800)]
    data = [{"input_ids": digits, "labels": digits} for digits in sequences]
    trainer = Trainer(model=model, args=args, train_dataset=data, callbacks=[AresCheckpoint(), Demo()])
    trainer.train(resume_from_checkpoint=os.environ.get("ARES_RESTORE_FROM") or None)

    logits = model.eval()(torch.tensor([[1, 2, 3]], device=model.device)).logits
    print(f"after 1 2 3 comes {logits[0, -1].argmax()}")


if __name__ == "__main__":
    main()
