"""Embeds the lines of a file on warm workers, and prints the closest line to each question."""

import sys
from typing import Any

import numpy as np
import onnxruntime
from ares import Executor
from huggingface_hub import hf_hub_download
from transformers import PreTrainedTokenizerFast

MODEL = "Xenova/all-MiniLM-L6-v2"
QUESTIONS = ["How do I make a loaf?", "Why is there a high tide?"]

tokenizer: Any
session: onnxruntime.InferenceSession


def load(tokenizer_path: str, model_path: str) -> None:
    global tokenizer, session
    tokenizer = PreTrainedTokenizerFast(tokenizer_file=tokenizer_path, model_max_length=256)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(model_path, options)


def embed(text: str) -> Any:
    tokens = tokenizer(text, truncation=True, return_token_type_ids=True, return_tensors="np")
    vector = session.run(None, dict(tokens))[0][0].mean(axis=0)
    return vector / np.linalg.norm(vector)


if __name__ == "__main__":
    with open(sys.argv[1], encoding="utf-8") as file:
        lines = file.read().splitlines()
    # Downloaded once, into a cache that the nodes share.
    paths = [hf_hub_download(MODEL, name) for name in ("tokenizer.json", "onnx/model.onnx")]
    with Executor(max_workers=2, initializer=load, initargs=paths, mem="2GiB", key="embeddings") as pool:
        vectors = np.stack(list(pool.map(embed, QUESTIONS + lines)))
    for question, vector in zip(QUESTIONS, vectors, strict=False):
        print(question, lines[np.argmax(vectors[len(QUESTIONS) :] @ vector)])
