#!/usr/bin/env bash
# Starts Ray on every node of the job, and runs a driver on the first. The job ends with the driver's exit code.
# Usage: with-ray.sh COMMAND...
# Ares stops Ray when this script exits. `ray stop` could also stop the Ray of another job.
set -euo pipefail

export RAY_ADDRESS=$MASTER_ADDR:$MASTER_PORT RAY_AUTH_MODE=token RAY_USAGE_STATS_ENABLED=0
# In the shared /tmp/ray, the address of this cluster would outlive the job and mislead a later ray.init().
RAY_TMPDIR=$(mktemp -d "${RAY_TMPDIR:-/tmp}/ray.XXXXXX")
export RAY_TMPDIR
options=(--num-gpus $((ARES_GPUS / ARES_NODES)) --num-cpus "$(nproc)")
# Port 0 picks a free port, so that jobs can share a node.
options+=(--min-worker-port 0 --max-worker-port 0 --dashboard-agent-listen-port 0)

wait_for_nodes() {
  timeout --verbose 300 python - <<'END'
import os, time, ray

ray.init()
while len(ray.nodes()) < int(os.environ["ARES_NODES"]):
    time.sleep(1)
END
}

# Only a refused connection counts, so that a network outage does not look like the end of the job.
head_is_down() {
  [[ $(LC_ALL=C bash -c ": </dev/tcp/$MASTER_ADDR/$MASTER_PORT" 2>&1) == *refused* ]]
}

if ((NODE_RANK == 0)); then
  ray start --head --node-ip-address "$MASTER_ADDR" --port "$MASTER_PORT" --include-dashboard false "${options[@]}"
  wait_for_nodes
  exec "$@"
fi

# In the foreground, `ray start --block` would exit with 1 after the head stops, and fail a successful job.
while head_is_down; do sleep 1; done
ray start --address "$RAY_ADDRESS" --block "${options[@]}" &
until head_is_down; do
  kill -0 $! 2>/dev/null || { echo "Ray stopped on $ARES_NODE while the head was running." >&2 && exit 1; }
  sleep 1
done
