"""Submits fit.py with an upload, prints its output, and fetches its model."""

from ares import Cluster  # type: ignore[import-not-found, unused-ignore]

job = Cluster().submit(["python3", "fit.py"], upload=".", gpus=1)
print(*job.logs(follow=True), sep="", end="")
print(job.wait()["result"]["outcome"])
job.fetch("out/model.json")
