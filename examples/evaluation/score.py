"""Asks the server of `--after ready:JOB` for a country's capital. Usage: score.py COUNTRY CAPITAL"""

import os
import sys

from openai import OpenAI

country, capital = sys.argv[1:]
client = OpenAI(base_url=f"{os.environ['ARES_READY_URL']}/v1", api_key="unused")
response = client.chat.completions.create(
    model=os.environ["MODEL"],
    messages=[{"role": "user", "content": f"What is the capital of {country}?"}],
    max_tokens=8,
    temperature=0,
)
answer = response.choices[0].message.content or ""
print(f"{'correct' if capital in answer else 'wrong'}: {answer}")
