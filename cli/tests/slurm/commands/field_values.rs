//! The listings of a job whose use is known, beside another user's job.

use serde_json::{Value, json};

use super::Site;
use crate::harness::{Cluster, USER, run};

const NEIGHBOUR: &str = "neighbour";

/// Two processes that each fill 150 MiB and compute for half a second. They keep the memory until it has been sampled,
/// which happens whenever the job's age has grown by half, and at least every 10 s.
const WORK: &str = "
import os, time
ready, is_ready = os.pipe()
child = os.fork()
memory = b'x' * (150 << 20)
start = time.process_time()
while time.process_time() - start < 0.5:
    sum(range(100000))
if child == 0:
    os.write(is_ready, b'.')
    time.sleep(600)
os.read(ready, 1)
time.sleep(2 + min(10, (time.time() - int(os.environ['SLURM_JOB_START_TIME'])) / 2))
os.kill(child, 9)
os.wait()
";

#[test]
fn the_listings_show_what_a_job_and_its_steps_used() {
    let mut cluster = Cluster::start();
    ["n1", "n2"].into_iter().for_each(|name| cluster.agent(name, &["--gpus", "sim:dgx1-v100"]));
    cluster.until_ready(2);
    cluster.ares(&["tenant", "create", "lab"]).ok();
    let site = Site::on(cluster);
    let neighbours = neighbours_job(&site);
    site.cluster.until_state(&neighbours, "RUNNING");

    std::fs::write(site.here.join("work.py"), WORK).expect("a file");
    site.script(
        "job.sh",
        "srun python3 work.py\n\
         srun -N1 -n1 -c1 -w n2 --gpus=1 -t5 sh -c 'echo ready; until [ -e go ]; do sleep 1; done; exit 3'\n\
         true",
    );
    let size = ["-N2", "--ntasks-per-node=1", "-c2", "--mem=500M", "--gres=gpu:4"];
    let job = site.batch(&[&size[..], &["-A", "lab", "--no-requeue", "-o", "out", "job.sh"]].concat());
    site.until_written("out", "ready", 1);
    while_it_runs(&site, &job);
    site.script("go", "");
    site.cluster.until_state(&job, "SUCCEEDED");
    accounting(&site, &job);
    efficiency(&site, &job);
    limits(&site);
    cancel_neighbours_job(&site, &neighbours);
    shares(&site, [(USER, &job), (NEIGHBOUR, &neighbours)]);
}

fn neighbours_job(site: &Site) -> String {
    let size = ["-A", "lab", "--gpus=1", "-c2", "--mem=100M"];
    let mut command = site.command(&[&["sbatch", "--parsable"], &size[..], &["--wrap=sleep 600"]].concat());
    command.env("USER", NEIGHBOUR);
    run(command).ok().out.trim().to_owned()
}

fn cancel_neighbours_job(site: &Site, job: &str) {
    let mut command = site.command(&["scancel", job]);
    command.env("USER", NEIGHBOUR);
    run(command).ok();
    site.cluster.until_state(job, "CANCELLED");
}

fn while_it_runs(site: &Site, job: &str) {
    let queue = site.out(&["squeue", "-h", "-j", job, "-O", "NumNodes:|,NumCPUs:|,MinMemory:|,Requeue:|,DerivedEC:|"]);
    assert_eq!(queue, "2|4|500M|0|0:0|");
    let running_step = || site.out(&["squeue", "-h", "-s", "-j", job, "-o", "%i %N %l"]);
    site.cluster.until("the second step is listed", |_| running_step() == format!("{job}.1 n2 5:00"));
    // Either node may be the job's first.
    let live = site.out(&["sstat", "-nP", "-j", job, "-o", "NTasks,Nodelist"]);
    assert!(["2|n[1-2]", "2|n[2,1]"].contains(&live.as_str()), "{live}");
    let domains = &site.cluster.nodes()[0].cores_by_numa;
    assert_eq!(site.out(&["sinfo", "-h", "-o", "%z"]), format!("2:{}:1", domains[0]));
}

/// The seconds in `01:05.250`.
fn seconds(time: &str) -> f64 {
    time.split(':').fold(0.0, |sum, part| 60.0 * sum + part.parse::<f64>().expect(time))
}

fn mib(kib: &str) -> u64 {
    kib.trim_end_matches('K').parse::<u64>().expect(kib) / 1_024
}

fn accounting(site: &Site, job: &str) {
    let column = |name: &str| -> Vec<String> {
        site.run(&["sacct", "-nP", "-j", job, "-o", name]).ok().out.lines().map(str::to_owned).collect()
    };
    assert_eq!(column("JobID"), ["", ".batch", ".0", ".1"].map(|step| format!("{job}{step}")));
    assert_eq!(column("ExitCode,DerivedExitCode"), ["0:0|3:0", "0:0|", "0:0|", "3:0|"]);
    assert_eq!(site.recorded(job, "DerivedExitCode"), "3:0");
    assert_eq!(column("NNodes,NTasks,AllocCPUS"), ["2||4", "2|2|4", "2|2|4", "1|1|1"]);
    assert_eq!(column("AllocTRES")[3], "cpu=1,node=1,billing=1,gres/gpu=1");

    let [total, user, system] = ["TotalCPU", "UserCPU", "SystemCPU"]
        .map(|name| column(name).iter().map(|time| seconds(time)).collect::<Vec<f64>>());
    assert!(
        total[2] >= 2.0 && total[3] < total[2] / 2.0,
        "four processes computed, and the second step slept: {total:?}"
    );
    assert!((total[0] - total[1..].iter().sum::<f64>()).abs() < 0.01, "the steps add up to the job: {total:?}");
    assert!((0..4).all(|row| (user[row] + system[row] - total[row]).abs() < 0.01), "{user:?} {system:?}");
    assert!(system[2] > 0.0 && system[0] >= system[2], "filling memory takes system time: {system:?}");

    let (peak, mean) = (column("MaxRSS"), column("AveRSS"));
    assert!([&peak[1], &peak[2], &mean[2]].iter().all(|size| (300..500).contains(&mib(size))), "{peak:?} {mean:?}");
    assert!(mib(&peak[3]) < 150, "{peak:?}");
    assert_eq!((mean[1].as_str(), column("MaxRSSNode")[3].as_str()), ("", "n2"), "only the largest rank is recorded");

    let document = site.run(&["sacct", "--json", "-j", job]).json();
    let listed: &Value = &document["jobs"][0];
    assert_eq!(listed["derived_exit_code"], json!({ "status": "ERROR", "return_code": 3 }));
    assert_eq!(listed["steps"][1]["time"]["total"]["seconds"], total[2] as u64);

    // AiiDA builds its format from this list.
    let names = site.out(&["sacct", "--helpformat"]).split_whitespace().collect::<Vec<_>>().join(",");
    let all = site.out(&["sacct", "-P", "--delimiter=,", "-j", job, "-o", &names]);
    assert_eq!(all.lines().next(), Some(names.as_str()));
}

fn efficiency(site: &Site, job: &str) {
    let report = site.out(&["seff", job]);
    let percent = report.split_once("Memory Efficiency: ").and_then(|(_, rest)| rest.split_once('%')?.0.parse().ok());
    assert!(
        percent.is_some_and(|percent: f64| (60.0..100.0).contains(&percent)),
        "300 of 500 MiB on each node: {report}"
    );
}

/// The neighbour's running job uses up each limit in turn.
fn limits(site: &Site) {
    let set = |option: &str, value: &str| site.cluster.ares(&["tenant", "set", "lab", option, value]).ok();
    let mut previous = "--limit-gpus";
    set(previous, "1");
    let waiting = neighbours_job(site);
    let reason = || site.out(&["squeue", "-h", "-t", "PD", "-o", "%r"]);
    site.cluster.until("it waits for the limit on GPUs", |_| reason() == "AssocGrpGRES");
    for (option, value, expected) in [
        ("--limit-cores", "2", "AssocGrpCpuLimit"),
        ("--limit-mem", "100M", "AssocGrpMemLimit"),
        ("--limit-gpus-per-user", "1", "QOSMaxGRESPerUser"),
        ("--limit-jobs-per-user", "1", "AssocMaxJobsLimit"),
    ] {
        set(option, value);
        set(std::mem::replace(&mut previous, option), "none");
        site.cluster.until(expected, |_| reason() == expected);
    }
    cancel_neighbours_job(site, &waiting);
    assert_eq!(site.recorded(&waiting, "AllocCPUS,AllocTRES,ReqCPUS"), "0||2", "it never ran");
}

fn shares(site: &Site, jobs: [(&str, &str); 2]) {
    let listed = site.out(&["sshare", "-nPa", "-A", "lab", "-o", "User,RawUsage"]);
    for (user, job) in jobs {
        let charged_s = site.cluster.job(job).held_gpu_ms.expect("its GPU time") as f64 / 1_000.0;
        let usage = listed.lines().find_map(|row| row.strip_prefix(&format!("{user}|"))?.parse::<f64>().ok());
        // Usage of the same day has decayed by at most 5%.
        let expected = 0.9 * charged_s - 1.0..=charged_s + 1.0;
        assert!(usage.is_some_and(|usage| expected.contains(&usage)), "{user} held {charged_s} s: {listed}");
    }
    assert_eq!(site.out(&["sshare", "-nPU", "-A", "lab", "-u", "newcomer", "-o", "RawUsage"]), "0");
}
