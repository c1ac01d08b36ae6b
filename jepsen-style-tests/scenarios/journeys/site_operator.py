"""Olga configures, maintains, repairs and finally restores the cluster, while its users keep working."""

import csv
import json
import re
import shlex
import shutil
import time
from typing import Any

from harness import require

from .lab import (
    DISK,
    DISK_MIB,
    HEAD,
    NODE_GPUS,
    NODES,
    ROOT,
    SITE,
    TIMEOUT,
    Journey,
    Lab,
    Shell,
    Skipped,
    contains,
    equal,
    eventually,
)
from .researcher import PAUSE, fetch_model, model

JOURNEY = Journey()
SLURM_CONF = """ClusterName=lab
AccountingStorageEnforce=limits,qos
PreemptType=preempt/qos
NodeName=n[1-3] CPUs=80 Gres=gpu:v100:8
PartitionName=short Nodes=n[1-2] Default=YES MaxTime=1:00:00
PartitionName=long Nodes=n2 MaxTime=7-0 DefaultTime=60
PartitionName=owned Nodes=n3 MaxTime=2-0 AllowAccounts=robotics
"""


def site_project(lab: Lab, name: str, additions: str = "") -> Shell:
    """The additions may continue the last table, which is [roles]."""
    olga = lab.users["olga"].project(name)
    olga.write("site.toml", SITE + additions)
    return olga


def changed(changes: Any) -> set[str]:
    return {it["object"] for it in changes}


def until_file(path: object) -> str:
    """A command that says that it has started, and prints its attempt once the file exists."""
    script = f"echo started; until [ -e {path} ]; do sleep 0.5; done; echo attempt $ARES_ATTEMPT"
    return f"sh -c {shlex.quote(script)}"


@JOURNEY.step
def onboard(lab: Lab) -> None:
    ann, bob = lab.users["ann"], lab.users["bob"]
    bob = bob.with_env(ARES_TOKEN=lab.users["olga"].run("ares token create --user bob --name laptop --expires 90d"))
    equal(bob.run("ares run --gpus 1 -- id -un"), "bob", "the job's account")
    equal(bob.job("last")["tenant"], "speech", "the tenant")
    job = ann.submit("-- sleep infinity")
    ann.await_start(job)
    for command in (f"cancel {job}", f"requeue {job}", f"logs {job}", f"exec {job} -- true", "node drain n1"):
        equal(bob.error(command)["exit_code"], 4, f"Bob's {command}")
    equal(bob.job(job)["command"], None, "the command as Bob sees it")
    ann.await_start(job)


@JOURNEY.step
def offboard(lab: Lab) -> None:
    olga, erin = site_project(lab, "offboard", 'erin = "operator"\n'), lab.users["erin"]
    olga.run("ares site apply site.toml")
    job = erin.submit("--gpus 1 -- sleep infinity")
    erin.run("ares service deploy left-behind --ready / -- true")
    erin.await_start(job)
    olga.run("ares people remove erin")
    olga.await_end(job, "CANCELLED")
    equal(olga.json("service list"), [], "the services")
    olga.attempt("ares site apply site.toml")
    equal([it["role"] for it in olga.json("people") if it["name"] == "erin"], ["none"], "her role")
    equal(erin.error("submit -- true")["exit_code"], 4, "her submission")


@JOURNEY.step
def site_file(lab: Lab) -> None:
    olga = site_project(lab, "site", "[tenants.robotics]\nweight = 2\n")
    equal(changed(olga.json("site apply site.toml")), {"tenants.robotics"}, "the first changes")
    equal(olga.json("site apply site.toml"), [], "the second changes")
    olga.write("site.toml", SITE + "[tenants.robotics]\nweight = 3\n")
    expected = {"object": "tenants.robotics", "before": {"weight": 2}, "after": {"weight": 3}}
    equal(olga.json("site diff site.toml", code=1), [expected], "the difference")
    olga.run("ares site export >exported.toml")
    equal(olga.json("site diff exported.toml"), [], "the difference to an export")


@JOURNEY.step
def site_mistakes(lab: Lab) -> None:
    olga = site_project(lab, "mistakes")
    for mistake, named in (("wieght = 2", "weight"), ("weight\N{NO-BREAK SPACE}= 2", "U+00A0")):
        olga.write("bad.toml", f"[tenants.good]\n[tenants.bad]\n{mistake}\n")
        error = olga.error("site apply bad.toml")
        equal(error["code"], "INVALID_ARGUMENT", mistake)
        contains(error["excerpt"], "3 |")
        contains(f"{error['message']} {error['hint']}", named)
    equal(olga.json("site diff --prune site.toml"), [], "the changes by refused files")
    for guarantee, named in (("h100 = 1", "h100"), ("v100 = 240", "240")):
        olga.write("odd.toml", f"[tenants.odd]\nguarantee = {{ {guarantee} }}\n")
        contains(olga.run("ares site diff odd.toml 2>&1 | grep ^WARNING || true"), named)


@JOURNEY.step
def prune(lab: Lab) -> None:
    olga = site_project(lab, "prune", 'bob = "operator"\n[tenants.robotics]\n[partitions.short]\nmax-limit = "1h"\n')
    added = {"roles.bob", "tenants.robotics", "partitions.short"}
    equal(changed(olga.json("site apply site.toml")), added, "the additions")
    olga.write("site.toml", SITE)
    equal(olga.json("site apply site.toml"), [], "the changes without --prune")
    equal(changed(olga.json("site apply --prune site.toml")), added, "the removals")
    equal(lab.users["bob"].error("node drain n1")["code"], "ROLE_NEEDED", "Bob's drain")
    equal(olga.error("submit --tenant robotics -- true")["code"], "TENANT_UNKNOWN", "a job of the removed team")
    olga.write("site.toml", SITE.replace('olga = "admin"\n', ""))
    olga.attempt("ares site apply --prune site.toml")
    equal([it["role"] for it in olga.json("people") if it["name"] == "olga"], ["admin"], "her own role")


@JOURNEY.step
def from_slurm(lab: Lab) -> None:
    olga, bob = site_project(lab, "slurm"), lab.users["bob"].project("slurm", shared=True)
    users = ["bob", *(f"user{number}" for number in range(39))]
    teams = {team: users[index::3] for index, team in enumerate(("robotics", "biology", "physics"))}
    dump = ["Cluster - 'lab':Fairshare=1:QOS='normal,spot'", "Parent - 'root'"]
    dump += [f"Account - '{team}':Fairshare=2:GrpTRES=gres/gpu=16" for team in teams]
    for team, members in teams.items():
        dump += [f"Parent - '{team}'", *(f"User - '{user}':DefaultAccount='{team}':Fairshare=1" for user in members)]
    olga.write("accounts.cfg", "\n".join(dump) + "\n")
    olga.write("slurm.conf", SLURM_CONF)
    olga.write("gres.conf", "NodeName=n[1-3] Name=gpu Type=v100 File=/dev/nvidia[0-7]\n")
    olga.write("qos.txt", "Name|Priority|Preempt|MaxTRESPU\nnormal|10|spot|gres/gpu=8\nspot|0||gres/gpu=8\n")
    imported = olga.json("site import slurm.conf --accounts accounts.cfg --qos qos.txt")
    olga.run("ares site import slurm.conf --accounts accounts.cfg --qos qos.txt >imported.toml")
    for node in imported["nodes"]:
        lab.stop(node["name"])
        lab.start_agent(node["name"], *(f"--label={label}" for label in node["label"]))
    # Bob moves to the imported team.
    olga.run("ares tenant set speech --default-for -bob; ares site apply imported.toml")
    tenants = {it["name"]: it for it in olga.json("tenant list")}
    for team, members in teams.items():
        equal((tenants[team]["members"], tenants[team]["limit_gpus"]), (sorted(members), 16), team)
    bob.run("ares slurm-links links")
    script = "'echo $SLURMD_NODENAME $SLURM_JOB_ACCOUNT $SLURM_JOB_QOS $SLURM_GPUS_ON_NODE'"
    for partition, node in (("owned", "n3"), ("long", "n2")):
        bob.run(f"links/sbatch --wait -p {partition} --gres=gpu:v100:2 -o out --wrap {script}")
        equal(bob.read("out"), f"{node} robotics normal 2\n", f"the job in {partition}")
    refused = lab.users["ann"].attempt(f"{bob.cwd}/links/sbatch -p owned --wrap true")
    require(refused.returncode, "another team may use the owned partition")
    # The later steps need more nodes and time than the imported default has.
    olga.run("ares partition set all --default")


@JOURNEY.step
def guarantees_and_limits(lab: Lab) -> None:
    ann, bob, carol, olga = (lab.users[name] for name in ("ann", "bob", "carol", "olga"))
    olga.run("ares tenant set speech --limit-gpus 2")
    first, second = (bob.submit("--gpus 2 -- sleep infinity") for _ in range(2))
    bob.await_start(first)
    bob.await_reason(second, "QUOTA")
    bob.run(f"ares cancel {first}")
    bob.await_start(second)
    bob.run(f"ares cancel {second}")

    hogs = [carol.submit(f"--priority-class urgent --gpus {NODE_GPUS} -- sleep infinity") for _ in NODES]
    holders = {carol.await_start(job)[0]: job for job in hogs}
    job = ann.submit(f"--gpus {NODE_GPUS} -- sleep infinity")
    ann.await_reason(job, "GPUS_BUSY")
    olga.run(f"ares tenant set vision --guarantee v100:{NODE_GPUS}")
    [node] = ann.await_start(job)
    preemptors = {hog: [it["preemptor"] for it in carol.job(hog)["attempts"]] for hog in hogs}
    equal(preemptors, {hog: [job] if hog == holders[node] else [] for hog in hogs}, "who preempted whom")


@JOURNEY.step
def change_setting(lab: Lab) -> None:
    olga = lab.users["olga"]
    olga.run("ares policy set --lease 20m")
    equal(olga.job(lab.users["ann"].submit("--hold -- true"))["lease_ttl_ms"], 20 * 60_000, "a new job's lease")
    record = [it for it in olga.json("audit") if it["subject"] == "policy"][-1]
    equal(record["user"], "olga", "who changed it")
    contains(record["change"], "lease")


@JOURNEY.step
def maintenance_window(lab: Lab) -> None:
    ann, olga = lab.users["ann"], lab.users["olga"]
    olga.run("ares reservation create fans --maintenance --all --start now+2h --duration 1h")
    long = ann.submit("--gpus 1 --time-limit 3h -- echo long")
    # The code is MAINTENANCE only while a GPU is free.
    eventually("ares why names the window", lambda: "fans" in " ".join(ann.json(f"why {long}")["assumes"]))
    equal(ann.run("ares run --gpus 1 --time-limit 1h -- echo short"), "short", "the output of a job that fits")
    equal(ann.job(long)["state"], "PENDING", "the long job")
    advice = eventually("ares why suggests a change", lambda: ann.json(f"why {long}")["changes"])
    ann.run(f"ares update {long} {advice[0]['ask']}")
    ann.await_end(long)


@JOURNEY.step
def usage_report(lab: Lab) -> None:
    olga, dave = lab.users["olga"], lab.users["dave"]
    olga.run("ares tenant create billed --members dave")
    jobs = [dave.submit(f"--tenant billed --gpus {gpus} -- sleep 2") for gpus in (1, 4)]
    gpu_ms = sum(dave.await_end(job)["gpu_ms"] for job in jobs)
    require(gpu_ms >= 5 * 2000, f"only {gpu_ms} GPU-ms were charged")
    rows = csv.DictReader(olga.run("ares report usage --by tenant,user -o csv").splitlines())
    [row] = [it for it in rows if it["tenant"] == "billed"]
    equal((row["user"], row["succeeded"]), ("dave", "2"), "the user and his jobs")
    require(abs(float(row["held_gpu_hours"]) - gpu_ms / 3_600_000) < 1e-6, f"{row} does not have {gpu_ms} GPU-ms")


@JOURNEY.step
def bug_report(lab: Lab) -> None:
    secret = "hf_0123456789abcdef"
    lab.users["ann"].submit(f"--hold --name reported --env HF_TOKEN={secret} -- echo {secret}")
    lab.root.attempt("ares doctor --bundle bundle.txt")
    bundle = lab.root.read("bundle.txt")
    for part in (*NODES, "reported", "vision", lab.root.json("version")["client"]):
        contains(bundle, part)
    secrets = [secret, lab.root.read("r1/join-token").strip(), *(it.env["ARES_TOKEN"] for it in lab.users.values())]
    equal([it for it in secrets if it in bundle], [], "secrets in the bundle")


@JOURNEY.step
def wrong_token_or_name(lab: Lab) -> None:
    olga = lab.users["olga"]
    token = olga.run("ares token create --name mislaid --expires 1d")
    wrong = token[:-1] + ("1" if token.endswith("0") else "0")
    equal(olga.with_env(ARES_TOKEN=wrong).error("queue")["code"], "LOGIN_NEEDED", "a wrong token")
    before = lab.nodes()["n1"]["epoch"]
    twin = lab.attempt(*lab.join_command(), f"--dir={ROOT}/twin", "--", "--name=n1", *lab.agent_options)
    require(twin.returncode, "a second n1 has joined")
    contains(twin.stderr, "--name")
    equal(lab.nodes()["n1"]["epoch"], before, "the epoch of the real n1")


@JOURNEY.step
def lost_node_metric(lab: Lab) -> None:
    token = lab.users["olga"].run("ares token create --role viewer --expires 365d --name prometheus")

    def silent_nodes() -> list[str]:
        pages = [lab.https(port, "GET", "/metrics", token).read().decode() for port in lab.replicas.values()]
        return re.findall(r'^ares_nodes{state="silent"} (\d+)', "".join(pages), re.MULTILINE)

    equal(set(silent_nodes()), {"0"}, "the silent nodes")
    lab.kill("n2")
    try:
        eventually("the metric of AresMachinesSilent rises", lambda: "1" in silent_nodes())
    finally:
        lab.start_agent("n2")
    eventually("the metric falls", lambda: set(silent_nodes()) == {"0"})


@JOURNEY.step
def flood_of_output(lab: Lab) -> None:
    ann = lab.users["ann"]
    job = ann.submit(f"--retries 0 -- sh -c 'echo first; yes {'x' * 99} | head -c {DISK_MIB // 2}M; echo; echo last'")
    [node] = ann.await_end(job)["attempts"][0]["nodes"]
    equal(ann.run(f"ares logs {job} | sed -n '1p; $p'"), "first\nlast", "the ends of the output")
    used_mib = int(lab.root.run(f"{lab.on(node)} df -BM --output=used {DISK}").split()[1].rstrip("M"))
    require(used_mib < DISK_MIB // 4, f"{node} uses {used_mib} MiB")


@JOURNEY.step
def checkpoint_limit(lab: Lab) -> None:
    ann = lab.users["ann"].project("large")
    lab.users["olga"].run("ares policy set --checkpoint-size 4MiB")
    script = """for mib in 1 8; do
        head -c ${mib}M /dev/urandom >$mib; ares checkpoint done --wait ./$mib; echo exit $mib:$?
    done; sleep infinity"""
    job = ann.submit(f"--upload -- sh -c {shlex.quote(script)}")
    ann.await_output(job, "exit 8:")
    codes = dict(re.findall(r"^exit (\d):(\d+)$", ann.run(f"ares logs {job}"), re.MULTILINE))
    require(codes["1"] == "0" != codes["8"], f"the exit codes by size are {codes}")
    equal([(it["path"], it["copies"]) for it in ann.job(job)["checkpoint_snapshots"]], [("1", 2)], "the checkpoints")
    # Its directory is too large to copy, so a later drain of its node would never finish.
    ann.run(f"ares cancel {job}")
    ann.run(f"ares wait {job}", 130)
    ann.run(f"ares rm {job}")


@JOURNEY.step
def full_disk(lab: Lab) -> None:
    ann = lab.users["ann"]
    try:
        lab.root.attempt(f"{lab.on('n1')} cp /dev/zero {DISK}/filler")
        eventually("n1 reports its disk", lambda: "DISK_FULL" in (lab.nodes()["n1"]["reason"] or ""))
        waiting = ann.submit("--gpus 1 --nodelist n1 --retries 0 -- printenv ARES_NODE")
        ann.await_reason(waiting, "NODES_OUT")
        require(ann.run("ares run --gpus 1 -- printenv ARES_NODE") in NODES[1:], "a job ran on the full node")
    finally:
        lab.root.run(f"{lab.on('n1')} rm {DISK}/filler")
    ann.await_end(waiting)
    equal(ann.run(f"ares logs {waiting}"), "n1", "the node of the job that waited")


def movable_needs(lab: Lab, node: str) -> list[dict[str, object]]:
    """Leaves out the results of earlier steps' jobs that named only this node, since no other node may store them."""
    needs = lab.nodes()[node]["needs"]
    return [it for it in needs if it["kind"] != "CHECKPOINT" or lab.root.job(it["job"])["nodelist"] != [node]]


@JOURNEY.step
def drain_with_deadline(lab: Lab) -> None:
    ann, olga = lab.users["ann"].project("drain"), lab.users["olga"]
    job = ann.submit("--upload --persist --gpus 1 --retries 0 -- python3 fit.py --pause")
    [node] = ann.await_start(job)
    ann.await_output(job, "paused")
    try:
        olga.run(f"ares node drain {node} --evict-after 2s --reason 'new fans'")
        require(node not in ann.await_end(job)["attempts"][1]["nodes"], "attempt 2 ran on the drained node")
        eventually(f"{node} holds nothing that could move", lambda: not movable_needs(lab, node))
    finally:
        olga.run(f"ares node resume {node}")
    equal(fetch_model(ann, job), model(first_step=PAUSE), "the model")
    equal(ann.run(f"ares run --gpus 1 --nodelist {node} -- printenv ARES_NODE"), node, "the resumed node")


@JOURNEY.step
def firewall_between_nodes(lab: Lab) -> None:
    if not shutil.which("ufw", path=lab.root.env["PATH"]):
        raise Skipped("ufw")
    token = lab.users["olga"].env["ARES_TOKEN"]

    def doctor() -> list[str]:
        done = lab.root.with_env(ARES_TOKEN=token).attempt(f"{lab.on('n2')} ares doctor -o json --dir {DISK}/n2")
        checks = json.loads(done.stdout)["checks"]
        return [checks[name]["status"] for name in ("host-name", "firewall")]

    equal(doctor(), ["warning", "ok"], "the checks with Ubuntu's hosts file and the manual's rules")
    # MASTER_PORT stays open, and so do the ports that replicas use.
    rule = "deny proto tcp from 10.0.0.2 to any port 32768:60999"
    lab.root.run(f"{lab.on('n1')} ufw insert 1 {rule}")
    try:
        equal(doctor(), ["warning", "warning"], "the checks behind the firewall")
        interfaces = lab.users["ann"].run("ares run --all-ranks -N2 --nodelist n1,n2 -- printenv GLOO_SOCKET_IFNAME")
        equal(interfaces.count("eth0"), 2, "the ranks that were told gloo's interface")
        eventually("n2 warns", lambda: "all TCP ports" in json.dumps(lab.nodes()["n2"]))
    finally:
        lab.root.run(f"{lab.on('n1')} ufw delete {rule}")


@JOURNEY.step
def private_tmp(lab: Lab) -> None:
    ann, bob = lab.users["ann"], lab.users["bob"]
    write = "touch /tmp/mine$LOCAL_RANK /dev/shm/mine$LOCAL_RANK; echo written $LOCAL_RANK; exec sleep 600"
    job = ann.submit(f"--nodelist n1 --nodes 1 --ranks-per-node 2 -- sh -c {shlex.quote(write)}")
    logs = f"ares logs --all-ranks {job}"
    eventually("both ranks have written", lambda: ann.attempt(logs).stdout.count("written") == 2)
    listing = "find /tmp /dev/shm -name 'mine*'"
    files = sorted(f"{folder}/mine{rank}" for folder in ("/dev/shm", "/tmp") for rank in (0, 1))
    equal(sorted(ann.run(f"ares exec {job} -- {listing}").split()), files, "the files that a step sees")
    for user in (ann, bob):
        equal(user.run(f"ares run --nodelist n1 -- {listing}"), "", "the files that another job sees")
    equal(ann.run("ares run --nodelist n1 -- ls -A"), "", "the files in a new job's directory")
    ann.run(f"ares cancel {job}")
    copy = "touch a /tmp/b && cp -r . /tmp/copy && find /tmp/copy -name a -o -name b"
    equal(ann.run(f"ares run --nodelist n1 -- sh -c '{copy}'").strip(), "/tmp/copy/a", "a copy of the directory")
    record = "for f in ck /tmp/ck /dev/shm/ck; do echo >$f; ares checkpoint done $f 2>/dev/null; echo $?; done"
    codes = ann.run(f"ares run --nodelist n1 -- sh -c '{record}'").split()
    equal(codes, ["0", "2", "2"], "the exit codes of recording checkpoints")
    on_node = f"{lab.on('n1')} find /tmp /dev/shm {DISK} -name 'mine*'"
    eventually("the files are deleted", lambda: not lab.root.attempt(on_node).stdout)


@JOURNEY.step
def add_and_retire_node(lab: Lab) -> None:
    ann, olga = lab.users["ann"].project("retire"), lab.users["olga"]
    lab.join_node("n4")
    lab.await_node("n4")
    job = ann.submit("--upload --gpus 1 --nodelist n4 -- python3 fit.py")
    ann.await_end(job)
    reader = ann.submit(f"--hold --input {job}:out -- cat out/model.json")
    olga.run("ares node drain n4")
    eventually("n4 holds nothing that a job needs", lambda: not lab.nodes()["n4"]["needs"])
    lab.stop("n4")
    eventually("n4 is removed", lambda: olga.attempt("ares node remove n4").returncode == 0)
    equal(sorted(lab.nodes()), list(NODES), "the nodes")
    ann.run(f"ares release {reader}")
    ann.await_end(reader)
    equal(json.loads(ann.run(f"ares logs {reader}")), model(), "the input from the removed node")


@JOURNEY.step
def rolling_restart(lab: Lab) -> None:
    ann = lab.users["ann"].project("restart", shared=True)
    command = until_file(ann.cwd / "go")
    ann.run("ares slurm-links links")
    plain = ann.submit(f"--gpus 1 --retries 0 -- {command}")
    gang = ann.submit(f"--nodes 2 --gpus-per-node 2 --retries 0 -- {command}")
    ann.write("srun.out", "")
    with ann.running(f"links/srun -N 2 --gres=gpu:1 {command} >srun.out 2>srun.err") as srun:
        for job in (plain, gang):
            ann.await_start(job)
        eventually("both tasks of srun run", lambda: ann.read("srun.out") == "started\n" * 2)
        # As a package does it, so that the running programs' file is deleted.
        lab.root.run("cp /run/bin/ares /run/bin/new; mv /run/bin/new /run/bin/ares")
        for name in lab.replicas:
            lab.stop(name)
            lab.start_replica(name)
            lab.await_voters()
        for node in NODES:
            lab.stop(node)
            lab.start_agent(node)
        ann.write("go", "")
        equal(srun.wait(TIMEOUT), 0, "the exit code of srun")
    equal(ann.read("srun.out"), "started\n" * 2 + "attempt 1\n" * 2, "the output of srun")
    for job, rank in ((plain, 0), (gang, 0), (gang, 1)):
        ann.await_end(job)
        equal(ann.run(f"ares logs {job} -r {rank}"), "started\nattempt 1", f"the output of job {job}, rank {rank}")


@JOURNEY.step
def replace_replica(lab: Lab) -> None:
    ann, olga = lab.users["ann"], lab.users["olga"]
    before = {it["replica_id"] for it in olga.json("cluster members")}
    [leader] = [it for it in olga.json("cluster status") if it["role"] == "LEADER"]
    [name] = [name for name, port in lab.replicas.items() if leader["address"].endswith(f":{port}")]
    lab.kill(name)
    shutil.rmtree(ROOT / name)
    equal(ann.run("ares run --gpus 1 -- echo degraded"), "degraded", "the output of a job with two replicas")
    olga.run("ares cluster status --check", code=1)
    lab.root.run(f"ares cluster remove {leader['address']}")
    lab.join_replica(name)
    lab.await_voters()
    equal(before - {it["replica_id"] for it in olga.json("cluster members")}, {leader["replica_id"]}, "who has left")
    equal([it["broken"] for it in olga.json("verify")], [None] * 3, "what is broken on each replica")


@JOURNEY.step
def rotate_backups(lab: Lab) -> None:
    lab.root.run("mkdir rotated; touch rotated/notes")
    made = []
    for _ in range(3):
        # A backup is named after its second.
        time.sleep(1)
        made.append(lab.root.json("backup rotate rotated --keep 2 --dir r1")["path"])
    equal(lab.root.run("ls -d rotated/*").split(), [*made[1:], "rotated/notes"], "the files")
    backup = lab.root.json(f"backup inspect {made[-1]}")
    equal((backup["has_ca_key"], backup["missing_uploads"], backup["nodes"]), (True, 0, len(NODES)), "the backup")


@JOURNEY.step
def restore(lab: Lab) -> None:
    ann, olga = lab.users["ann"].project("restore"), lab.users["olga"]
    go = ann.env["HOME"] + "/restored"
    running = ann.submit(f"--gpus 1 --retries 0 -- {until_file(go)}")
    held = ann.submit("--hold --upload --gpus 1 -- python3 fit.py")
    ann.await_start(running)
    lab.root.run("mkdir backups")
    backup = lab.root.json("backup rotate backups --dir r1")["path"]
    forgotten = ann.submit("--hold --name forgotten -- true")
    for name in lab.replicas:
        lab.kill(name)
        shutil.rmtree(ROOT / name)

    port = lab.replicas["r1"]
    addresses = f"--listen {HEAD}:{port} --peer-listen {HEAD}:{port + 1}"
    lab.root.run(f"ares backup restore {backup} --dir r1 {addresses}")
    lab.start_replica("r1")
    eventually("the restored cluster answers", lambda: lab.root.succeeds("ares people"))
    equal(olga.error("queue")["code"], "RESTORE_UNCONFIRMED", "a user before the confirmation")
    review_code = lab.root.error("backup confirm")["values"]["review_code"]
    eventually("every node has reported", lambda: lab.root.succeeds(f"ares backup confirm {review_code}"))
    for name in ("r2", "r3"):
        lab.join_replica(name)
    lab.await_voters()

    equal(olga.error(f"show {forgotten}")["code"], "NOT_FOUND", "a job from after the backup")
    ann.run(f"touch {go}; ares release {held}")
    ann.await_end(running)
    equal(ann.run(f"ares logs {running}"), "started\nattempt 1", "the output of the job that ran throughout")
    ann.await_end(held)
    equal(fetch_model(ann, held), model(), "the model from the restored upload")
