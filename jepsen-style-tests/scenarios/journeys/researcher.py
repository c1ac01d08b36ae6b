"""Ann goes from a first run on her laptop to preemptible training, sweeps and pipelines."""

import json
import os
import pty
import re
import shlex
import signal
import subprocess
from dataclasses import replace
from html import unescape
from typing import Any

from harness import require

from .lab import NODE_GPUS, TIMEOUT, TOOLS, Journey, Lab, Shell, Skipped, contains, equal, eventually

JOURNEY = Journey()
STEPS = 100
PAUSE = STEPS // 2


def model(lr: float = 0.01, slope: float = 3, first_step: int = 0) -> dict[str, float]:
    """What fit.py must save: the weight of an undisturbed run, and where its last attempt began."""
    weight = 0.0
    for _ in range(STEPS):
        weight -= lr * (weight - slope)
    return {"weight": weight, "first_step": first_step}


def saved_model(shell: Shell) -> Any:
    return json.loads(shell.read("out/model.json"))


def fetch_model(shell: Shell, job: int | str) -> Any:
    shell.run(f"rm -rf out; ares fetch {job} out")
    return saved_model(shell)


def without_cluster(shell: Shell) -> Shell:
    return replace(shell, env={name: it for name, it in shell.env.items() if name not in ("ARES_CA", "ARES_TOKEN")})


def uploaded_project(lab: Lab, name: str) -> Shell:
    ann = lab.users["ann"].project(name)
    ann.run("ares init --upload")
    return ann


def python_project(lab: Lab, name: str) -> Shell:
    if not (TOOLS / "cloudpickle").exists():
        raise Skipped("cloudpickle from PyPI")
    return lab.users["ann"].project(name).with_env(PYTHONPATH=str(TOOLS))


def preempt(lab: Lab, ann: Shell, arguments: str) -> int:
    """Submits a job that pauses, and lets Bob take its node until it has finished on another."""
    job = ann.submit(f"--gpus 1 --priority-class low --retries 0 {arguments}")
    [node] = ann.await_start(job)
    ann.await_output(job, "paused")
    bob = lab.users["bob"]
    urgent = bob.submit(f"--priority-class urgent --gpus {NODE_GPUS} --nodelist {node} -- sleep infinity")
    equal(bob.await_start(urgent), [node], "the urgent job's nodes")
    first, second = ann.await_end(job)["attempts"]
    equal((first["verdict"], first["preemptor"]), ("PREEMPTED", urgent), "the end of attempt 1")
    require(node not in second["nodes"], f"attempt 2 ran on {node}, which Bob has")
    return job


def submit_sweep(ann: Shell, rates: list[float]) -> int:
    ann.write("sweep.json", json.dumps([{"lr": rate} for rate in rates]))
    return ann.submit("--gpus 1 --retries 0 --from-json sweep.json -- python3 fit.py")


@JOURNEY.step
def dev_command(lab: Lab) -> None:
    ann = without_cluster(lab.users["ann"].project("dev-command"))
    output = ann.run("ares dev -- sh -c 'python3 fit.py; exit 3'", code=3)
    equal(json.loads(output), {"loss": 3 - model()["weight"]}, "the output")
    equal(saved_model(ann), model(), "the model")


@JOURNEY.step
def dev_cluster(lab: Lab) -> None:
    ann = without_cluster(lab.users["ann"].project("dev-cluster"))
    with ann.running("ares dev >dev.out 2>dev.log") as dev:
        source = eventually("ares dev starts", lambda: ann.attempt("grep '^ *[.] ' dev.out").stdout.strip())
        ann.run(f"{source}; ares run -- python3 fit.py; ares submit -- flock $PWD/lock sleep infinity")
        equal(saved_model(ann), model(), "the model")
        eventually("the second job runs", lambda: ann.attempt("flock --nonblock lock true").returncode)
        dev.send_signal(signal.SIGINT)
        dev.wait(TIMEOUT)
    require(not os.path.exists(shlex.split(source)[1]), "the temporary cluster is left")
    require(ann.attempt("flock --nonblock lock true").returncode == 0, "the second job still runs")


@JOURNEY.step
def uv_project(lab: Lab) -> None:
    if not (TOOLS / "bin/uv").exists():
        raise Skipped("uv from PyPI")
    ann = lab.users["ann"].project("uv")
    ann.write("pyproject.toml", '[project]\nname = "fit"\nversion = "1"\nrequires-python = ">=3.9"\n')
    ann.run("uv sync; ares init --upload; ares run --gpus 1 -- uv run fit.py")
    equal([it["path"] for it in ann.json("fetch last")], ["out/model.json"], "the results")
    equal(fetch_model(ann, "last"), model(), "the model")


@JOURNEY.step
def live_output(lab: Lab) -> None:
    ann = lab.users["ann"].project("live", shared=True)
    ann.run("python3 -m venv --without-pip .venv; ares init")
    ann.write("wait.py", "import os, signal, sys\nprint(sys.prefix, os.getcwd())\nsignal.pause()\n")
    job = ann.run(". .venv/bin/activate; ares submit --gpus 1 -- python wait.py")
    ann.write("seen", "")
    with ann.running(f"ares logs -f {job} >seen"):
        equal(eventually("a line arrives", lambda: ann.read("seen")), f"{ann.cwd}/.venv {ann.cwd}\n", "the output")
    equal(ann.job(job)["state"], "RUNNING", "the state")


@JOURNEY.step
def fix_and_resubmit(lab: Lab) -> None:
    ann = uploaded_project(lab, "fix")
    good = ann.read("fit.py")
    ann.write("fit.py", good.replace("(weight - slope)\n", "(weight - [slope])\n"))
    line = good[: good.index("(weight - slope)\n")].count("\n") + 1
    job = ann.submit("--gpus 1 --retries 0 -- python3 fit.py")
    ann.await_end(job, "FAILED")
    error = ann.json(f"why {job}")["diagnosis"]["first_error"]
    contains(error["message"], "TypeError")
    contains("\n".join(error["quote"]), f'fit.py", line {line},')
    ann.write("fit.py", good)
    [again] = ann.json(f"resubmit {job} --upload --afresh")["submitted"]
    ann.await_end(again)
    equal(fetch_model(ann, again), model(), "the model")


@JOURNEY.step
def missing_module(lab: Lab) -> None:
    ann = uploaded_project(lab, "missing-module")
    ann.run("ares run -- python3 -c 'import no_such_module'", code=1)
    error = ann.json("why last")["diagnosis"]["first_error"]
    equal(error["cause"], "MISSING_MODULE", "the cause")
    contains(error["advice"], "uv run")


@JOURNEY.step
def mistyped_command(lab: Lab) -> None:
    ann = uploaded_project(lab, "mistyped")
    job = ann.submit("-- pythn fit.py")
    [attempt] = ann.await_end(job, "FAILED")["attempts"]
    contains(attempt["text"], "pythn")
    contains(ann.run(f"ares why {job}"), "pythn")


@JOURNEY.step
def mistyped_command_as_json(lab: Lab) -> None:
    ann = uploaded_project(lab, "mistyped-json")
    job = ann.submit("-- pythn fit.py")
    ann.await_end(job, "FAILED")
    contains(ann.json(f"why {job}")["ended"], "pythn")


@JOURNEY.step
def other_habits(lab: Lab) -> None:
    ann = uploaded_project(lab, "habits")
    for typed, advice in {
        "submit --gres gpu:1 -- true": "--gpus",
        "submit --time 1:00:00 -- true": "--time-limit",
        "submit --num-nodes 2 -- true": "--nodes",
        "submit python3 fit.py": "-- python3 fit.py",
        "status": "ares queue",
        "launch": "ares run",
    }.items():
        error = ann.error(typed)
        equal(error["code"], "INVALID_ARGUMENT", typed)
        contains(f"{error['message']} {error['hint']}", advice)
    equal(ann.run("ares run --gpus V100:2 -- printenv ARES_GPUS"), "2", "the GPUs")


@JOURNEY.step
def pending_advice(lab: Lab) -> None:
    ann = uploaded_project(lab, "pending")
    job = ann.submit("--gpus 1 --gpu-type h100 --wait-for-nodes -- python3 fit.py")
    why = ann.json(f"why {job}")
    equal(why["code"], "NO_SUCH_GPU_TYPE", "the reason")
    ann.run(f"ares update {job} {why['changes'][0]['ask']}")
    ann.await_end(job)
    equal(fetch_model(ann, job), model(), "the model")


@JOURNEY.step
def preempted_with_checkpoint(lab: Lab) -> None:
    ann = lab.users["ann"].project("checkpoint")
    job = preempt(lab, ann, "--upload -- python3 fit.py --pause --record")
    equal(fetch_model(ann, job), model(first_step=PAUSE), "the model")


@JOURNEY.step
def preempted_on_shared_files(lab: Lab) -> None:
    ann = lab.users["ann"].project("shared", shared=True)
    ann.run("ares init")
    preempt(lab, ann, "-- python3 fit.py --pause")
    equal(saved_model(ann), model(first_step=PAUSE), "the model")


@JOURNEY.step
def preempted_with_upload(lab: Lab) -> None:
    ann = uploaded_project(lab, "persist")
    job = preempt(lab, ann, "-- python3 fit.py --pause")
    equal(fetch_model(ann, job), model(first_step=PAUSE), "the model")


@JOURNEY.step
def preempted_without_persist(lab: Lab) -> None:
    ann = lab.users["ann"].project("afresh")
    job = preempt(lab, ann, "--upload --persist= -- python3 fit.py --pause")
    equal(fetch_model(ann, job), model(first_step=0), "the model")
    contains(ann.run(f"ares logs {job} 2>&1"), f"ares fetch {job} --attempt 1")


@JOURNEY.step
def requeued(lab: Lab) -> None:
    ann = uploaded_project(lab, "requeued")
    job = ann.submit("--gpus 1 --retries 0 -- python3 fit.py --pause")
    ann.await_output(job, "paused")
    ann.run(f"ares requeue {job}")
    ann.await_end(job)
    equal(fetch_model(ann, job), model(first_step=PAUSE), "the model")


@JOURNEY.step
def beyond_time_limit(lab: Lab) -> None:
    ann = uploaded_project(lab, "time-limit")
    job = ann.submit("--gpus 1 --retries 0 --time-limit 1h --signal USR1@10m -- python3 fit.py --pause --requeue")
    ann.await_output(job, "paused")
    # Brings the warning forward, now that the program has its handler.
    ann.run(f"ares update {job} --time-limit 601s")
    equal(ann.await_end(job)["attempt"], 2, "the attempt")
    equal(fetch_model(ann, job), model(first_step=PAUSE), "the model")


@JOURNEY.step
def best_of_sweep(lab: Lab) -> None:
    ann = uploaded_project(lab, "sweep")
    rates = [0.001, 0.03, 0.1, 0.01, 1.99, 0.003]
    sweep = submit_sweep(ann, rates)
    ann.await_end(sweep)
    rows = ann.json(f"show {sweep} --tasks --sort loss")
    expected = sorted((abs(model(lr)["weight"] - 3), lr) for lr in rates)
    equal([(it["values"]["loss"], it["parameters"]["lr"]) for it in rows], expected, "losses and parameters")
    equal(fetch_model(ann, rows[0]["task"]), model(0.1), "the best model")


@JOURNEY.step
def sweep_with_failures(lab: Lab) -> None:
    ann = uploaded_project(lab, "failures")
    sweep = submit_sweep(ann, [0.1, 2, 0.01, 2.5])
    ann.await_end(sweep, "FAILED")
    [group] = ann.json(f"why {sweep}")["diagnosis"]["groups"]
    equal([it["index"] for it in group["tasks"]], [1, 3], "the failed tasks")
    ann.write("fit.py", ann.read("fit.py").replace("args.lr >= 2", "False"))
    [again] = ann.json(f"resubmit --failed {sweep} --upload")["submitted"]
    ann.await_end(again)
    equal([it["index"] for it in ann.json(f"show {again} --tasks")], [1, 3], "the tasks that ran again")
    equal(fetch_model(ann, f"{again}_3"), model(2.5), "the model")


@JOURNEY.step
def pipeline(lab: Lab) -> None:
    ann = uploaded_project(lab, "pipeline")
    prepare = ann.submit("--hold --nodelist n1 -- sh -c 'echo 7 >slope'")
    train = ann.submit(f"--gpus 1 --nodelist n2 --input {prepare}:slope -- python3 fit.py --data slope")
    evaluate = ann.submit(f"--nodelist n3 --input {train}:out -- cat out/model.json")
    equal(ann.json(f"why {evaluate}")["code"], "DEPENDENCY", "the reason")
    ann.run(f"ares release {prepare}")
    equal([ann.await_end(job)["attempts"][0]["nodes"] for job in (train, evaluate)], [["n2"], ["n3"]], "the nodes")
    equal(json.loads(ann.run(f"ares logs {evaluate}")), model(slope=7), "the evaluated model")


@JOURNEY.step
def sweep_as_input(lab: Lab) -> None:
    ann = uploaded_project(lab, "gather")
    rates = [0.1, 0.02, 0.003]
    sweep = submit_sweep(ann, rates)
    lines = ann.run(f"ares run --input {sweep}:out -- sh -c 'grep -H . */out/model.json'").splitlines()
    equal(lines, [f"{index}/out/model.json:{json.dumps(model(lr))}" for index, lr in enumerate(rates)], "the inputs")


@JOURNEY.step
def python_executor(lab: Lab) -> None:
    ann = python_project(lab, "executor")
    equal(ann.run("python3 pool_client.py --broken"), "ValueError('three')", "the exception")
    # Only the call that failed ran the repaired code.
    results = json.loads(ann.run("python3 pool_client.py --resume"))
    equal(results, [[x * x, x != 3, 1] for x in range(4)], "the results")


@JOURNEY.step
def python_job(lab: Lab) -> None:
    ann = python_project(lab, "python-job")
    last_line, outcome = ann.run("python3 job_client.py").splitlines()
    equal((json.loads(last_line), outcome), ({"loss": 3 - model()["weight"]}, "SUCCEEDED"), "the output")
    [fetched] = ann.cwd.rglob("model.json")
    equal(json.loads(fetched.read_text()), model(), "the model")


@JOURNEY.step
def shell_in_job(lab: Lab) -> None:
    ann = lab.users["ann"].project("shell", shared=True)
    keyboard, terminal = pty.openpty()
    command = "ares run --gpus 2 --pty -- bash --norc"
    with (
        open(keyboard, "wb", buffering=0) as keys,
        open(terminal) as tty,
        ann.running(command, stdin=tty, stdout=tty, stderr=subprocess.DEVNULL) as shell,
    ):
        [status] = eventually("the job is submitted", lambda: ann.json("queue --me --name bash"))
        ann.await_start(status["id"])
        gpus = ",".join(ann.job(status["id"])["placement"][0]["gpu_uuids"])
        equal(ann.run(f"ares exec {status['id']} -- printenv CUDA_VISIBLE_DEVICES"), gpus, "the GPUs of a step")
        keys.write(b"test -t 0 && echo $(id -un) $CUDA_VISIBLE_DEVICES >seen; exit 4\n")
        equal(shell.wait(TIMEOUT), 4, "the shell's exit code")
    equal(ann.read("seen"), f"ann {gpus}\n", "the account and GPUs of the shell")


@JOURNEY.step
def forwarded_port(lab: Lab) -> None:
    ann = uploaded_project(lab, "forward")
    ann.write("model.json", json.dumps(model()))
    read = "python3 -c 'import urllib.request as u; print(u.urlopen(\"http://127.0.0.1:8888\").read().decode())'"
    with ann.running("ares run --gpus 1 --forward 8888:8889 --env PORT=8889 -- python3 model_server.py >log 2>&1"):
        body = eventually("the server responds", lambda: ann.attempt(read).stdout)
        equal(json.loads(body), {"job": ann.job("last")["id"]}, "the response")


@JOURNEY.step
def dashboard(lab: Lab) -> None:
    ann = uploaded_project(lab, "dashboard")
    good = ann.submit("--gpus 1 -- python3 fit.py --lr 0.2")
    bad = ann.submit("--gpus 1 --retries 0 -- python3 fit.py --lr 17")
    ann.await_end(good)
    ann.await_end(bad, "FAILED")

    def follow(page: str, target: str) -> str:
        links = re.findall(rf'href="({target})"', page)
        require(links, f"no link to {target} in {page}")
        return lab.get(unescape(links[0]), ann.env["ARES_TOKEN"])

    front = lab.get("/", ann.env["ARES_TOKEN"])
    contains(follow(front, f"/jobs/{bad}"), "the learning rate 17.0 diverges")
    download = follow(follow(front, f"/jobs/{good}"), r'[^"]*model\.json[^"]*')
    equal(json.loads(download), model(0.2), "the downloaded model")


@JOURNEY.step
def json_for_scripts(lab: Lab) -> None:
    ann = lab.users["ann"].project("json")
    equal(ann.json("init --upload")["upload"], True, "the upload setting")
    submit = "submit --hold --request-id json-for-scripts -- python3 fit.py"
    job = ann.json(submit)["id"]
    equal(ann.json(submit)["id"], job, "the job of a repeated request")
    equal(ann.json(f"why {job}")["code"], "HELD", "the reason")
    require(job in [it["id"] for it in ann.json("queue --me")], "the job is not in the queue")
    for command in (f"update {job} --time-limit 1h", f"hold {job}", f"release {job}", "nodes", "report share"):
        ann.json(command)
    equal([it["result"]["outcome"] for it in ann.json(f"wait {job}")], ["SUCCEEDED"], "the outcome")
    equal(ann.json("history --me")[0]["id"], job, "the newest job in the history")
    ann.json(f"fetch {job} out/model.json")
    for command in ("show", "why", "logs", "wait", "fetch", "cancel", "hold", "release", "requeue", "resubmit"):
        equal(ann.error(f"{command} 999999999")["exit_code"], 3, f"{command} of an unknown job")
    for command, code in {
        f"requeue {job}": "ALREADY_ENDED",
        f"fetch {job} missing": "NOT_FOUND",
        "submit --tenant missing -- true": "TENANT_UNKNOWN",
        "submit --tenant speech -- true": "TENANT_DENIED",
        "submit --gpus many -- true": "INVALID_ARGUMENT",
    }.items():
        equal(ann.error(command)["code"], code, command)


@JOURNEY.step
def two_nodes(lab: Lab) -> None:
    ann = lab.users["ann"].project("digits")
    ann.run(f"cp {TOOLS}/digits/*.py {TOOLS}/digits/*.gz .")
    train = f"python3 train.py --epochs 2 --min-seconds 0 --start-timeout {TIMEOUT} --peer-timeout {TIMEOUT}"
    job = ann.submit(f"--upload --nodes 2 --gpus-per-node 4 --retries 0 -- {train}")
    alone = json.loads(ann.run(train).rpartition("RESULT ")[2])
    equal(len(set(ann.await_end(job)["attempts"][0]["nodes"])), 2, "the number of nodes")
    together = json.loads(ann.run(f"ares logs {job} -r 0").rpartition("RESULT ")[2])
    equal((together["world_size"], together["accuracy"]), (2, alone["accuracy"]), "the ranks and the accuracy")
    require(abs(together["loss"] - alone["loss"]) < 1e-9, f"{together} differs from {alone}")
