"""JAX adds up over all devices, as docs/guide/distributed-training.md says it for several machines."""
import os

import jax

if int(os.environ["WORLD_SIZE"]) > 1:
    own = {"local_device_ids": int(os.environ["LOCAL_RANK"])} if os.environ["LOCAL_WORLD_SIZE"] != "1" else {}
    jax.distributed.initialize(num_processes=int(os.environ["WORLD_SIZE"]), process_id=int(os.environ["RANK"]), **own)
ones = jax.numpy.ones(jax.local_device_count())
total = jax.pmap(lambda one: jax.lax.psum(one, "all"), axis_name="all")(ones)
print(f"rank {jax.process_index()} of {jax.process_count()}: {total[0]:.0f} devices\n", end="", flush=True)
