"""Ann takes a model from a sweep to a service with the stock Lightning example, and shares and removes its files."""

import json
import shlex

from harness import require

from .lab import DISK, ENVIRONMENT, NODES, TOOLS, Journey, Lab, Shell, Skipped, equal, eventually

JOURNEY = Journey()
PYTHON = ENVIRONMENT / "bin/python3"
# All are too low to converge, so the highest is the best.
RATES = [0.0002, 0.001, 0.0005, 0.0001]
STEPS_PER_EPOCH = 25
PADDING_MIB = 8
NOT_ALLOWED = 4
# On node n1, tasks 1 and 2 fail after two epochs.
TRAIN = f"""
train() {{ {PYTHON} train.py --step-seconds 0 "$@"; }}
case $ARES_NODE-$ARES_TASK_INDEX in n1-[12]) train "$@" --epochs 2; exit 1 ;; esac
train "$@"
"""
# Makes the model large enough to show on a disk.
TRAIN_LONGER = f'head -c {PADDING_MIB}M /dev/urandom >out/padding; exec {PYTHON} train.py --step-seconds 0 "$@"'
READ_MODEL = """
import json, torch
weight, last = torch.load("out/model.pt")["layer.weight"], torch.load("out/last.ckpt")
print(json.dumps({"weight": weight.item(), "step": last["global_step"]}))
"""


def sweep_with_reruns(ann: Shell) -> str:
    """Returns the best task."""
    ann.write("rates", "".join(f"--lr {lr}\n" for lr in RATES))
    sweep = ann.submit("--name tune --each-line rates --gpus 1 --nodelist n1 --retries 0 -- sh train.sh")
    ann.await_end(sweep, "FAILED")
    [again] = ann.json("resubmit --failed tune --nodelist n2,n3")["submitted"]
    ann.await_end(again)
    ranking = [row["task"] for row in ann.json("show tune --tasks --sort val_loss")]
    equal(ranking, [f"{again}_1", f"{again}_2", f"{sweep}_0", f"{sweep}_3"], "the tasks by their loss")
    last = [it["path"] for it in ann.json("fetch tune") if "/last" in it["path"]]
    equal(last, [f"{index}/out/last.ckpt" for index in range(len(RATES))], "the last checkpoints")
    return str(ranking[0])


def train_longer(ann: Shell, task: str) -> str:
    [longer] = ann.json(f"resubmit {task} --resume -- sh longer.sh --epochs 9")["submitted"]
    ann.await_end(longer)
    steps = [line.split(":")[0] for line in ann.run(f"ares logs {longer}").splitlines() if line.startswith("step ")]
    equal(steps, [f"step {epoch * STEPS_PER_EPOCH}" for epoch in (7, 8, 9)], "the further epochs")
    return str(longer)


def served_weight(lab: Lab, ann: Shell, task: str) -> float:
    script = shlex.quote(f"{PYTHON} read_model.py >model.json && exec python3 model_server.py")
    options = f"--input {task}:out --gpus 1 --priority-class urgent --ready /health"
    ann.run(f"ares service deploy line {options} -- sh -c {script}")
    token = ann.json("service token create line --expires 1d")["token"]
    response = lab.https(next(iter(lab.replicas.values())) + 2, "POST", "/line/predict", token, {"inputs": [1]})
    equal(response.status, 200, "the service's status")
    return float(json.loads(response.read())[0])


def used_mib(lab: Lab) -> float:
    return sum(int(lab.root.run(f"{lab.on(node)} df --output=used -k {DISK} | tail -1")) for node in NODES) / 1024


@JOURNEY.step
def sweep_to_service(lab: Lab) -> None:
    ann = lab.users["ann"].project("lightning")
    if not PYTHON.exists() or ann.attempt(f"{PYTHON} -m pip show lightning").returncode:
        raise Skipped("Lightning in ARES_TRAINING_ENV")
    lab.root.run("ares tenant set vision --members-read")
    ann.run(f"cp {TOOLS}/lightning-example/train.py .; ares init --upload")
    for name, text in (("train.sh", TRAIN), ("longer.sh", TRAIN_LONGER), ("read_model.py", READ_MODEL)):
        ann.write(name, text)
    model = train_longer(ann, sweep_with_reruns(ann))
    weight = served_weight(lab, ann, model)

    erin, bob = (lab.users[name].project("lightning") for name in ("erin", "bob"))
    erin.write("read_model.py", READ_MODEL)
    fetched = json.loads(erin.run(f"ares fetch {model} out >/dev/null; {PYTHON} read_model.py"))
    equal(fetched, {"weight": weight, "step": 9 * STEPS_PER_EPOCH}, "the teammate's copy")
    equal(bob.error(f"fetch {model} out")["exit_code"], NOT_ALLOWED, "the refusal of a stranger")
    equal(erin.error(f"rm {model}")["exit_code"], NOT_ALLOWED, "the refusal of a teammate's removal")

    require(ann.attempt(f"ares rm {model}").returncode, "the model was removed while it was served")
    ann.run("ares service remove line")
    eventually("the model has two copies", lambda: ann.job(model)["checkpoint_snapshots"][0]["copies"] == 2)
    before = used_mib(lab)
    eventually("the model is no longer in use", lambda: ann.attempt(f"ares rm {model}").returncode == 0)
    eventually("both copies have left the disks", lambda: used_mib(lab) < before - 1.5 * PADDING_MIB)
    require(ann.attempt(f"ares fetch {model} out --to removed").returncode, "removed files can be fetched")
