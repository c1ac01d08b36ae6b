"""Scores a model that train.py saved. Usage: score.py CHECKPOINT"""

import sys

import torch
from transformers import GPT2LMHeadModel

model = GPT2LMHeadModel.from_pretrained(sys.argv[1], local_files_only=True).eval()
sequences = torch.tensor([[(start + i) % 10 for i in range(8)] for start in range(10)])
predictions = model(sequences[:, :-1]).logits.argmax(dim=-1)
print(f"accuracy {(predictions == sequences[:, 1:]).float().mean():.2f}")
