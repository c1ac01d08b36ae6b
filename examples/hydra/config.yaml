lr: 0.1
steps: 10

hydra:
  job:
    chdir: true
  run:
    # Hydra's default is named after the time, so tasks that start together would share it.
    dir: runs/${oc.env:ARES_ARRAY_JOB_ID,local}/${oc.env:ARES_TASK_INDEX,0}
