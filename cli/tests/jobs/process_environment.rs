//! What the processes of a job inherit, as docs/reference/job-environment.md lists it.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

use nix::unistd::{User, geteuid};
use proto::{Client, Identity, v1};

use crate::harness::{Cluster, USER, ares, run, skipped};
use crate::security::accounts::with;
use crate::slurm::commands::{Site, read};

/// Runs `script` in a shell, with the program and arguments of `command` as `"$@"`.
fn wrapped(script: &str, command: &Command) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", script, "sh"]).arg(command.get_program());
    with(shell, command)
}

/// The output of a shell script in the user's directory, in which `"$ARES"` is the program.
fn shell(site: &Site, script: &str) -> String {
    let mut command = wrapped(&format!("set -e; ARES=$1; {script}"), &site.command(&["ares"]));
    command.current_dir(&site.here);
    run(command).ok().out
}

/// Starts the agent `n1` through a script, as in [`wrapped`].
fn start_agent(cluster: &mut Cluster, script: &str, flags: &[&str]) {
    let mut agent = ares(&["agent", "--name", "n1", "--allow-root-jobs", "--gpus", "sim:dgx1-v100"]);
    agent.args(["--join-token", &cluster.token, "--server", &cluster.servers[0], "--dir"]).arg(cluster.path("n1"));
    cluster.run_agent("n1", wrapped(script, agent.args(flags)));
    cluster.until_node(0, "READY");
}

pub fn succeeds(script: &str) -> bool {
    Command::new("sh").args(["-c", script]).output().is_ok_and(|output| output.status.success())
}

fn write_program(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
    fs::write(path, text).expect("a file");
    fs::set_permissions(path, Permissions::from_mode(0o755)).expect("it is ours");
}

/// A cluster with one agent that gives jobs PID ranges.
fn with_pid_ranges() -> Option<Cluster> {
    let mut cluster = Cluster::start();
    start_agent(&mut cluster, r#"exec "$@""#, &["--containers", "off"]);
    (cluster.json(&["nodes"])[0]["kill"] == "pidns" && gpu_agent::shim::isolation::pid_range::is_supported())
        .then_some(cluster)
}

#[test]
fn concurrent_jobs_have_distinct_pids_across_agents_and_restarts() {
    let Some(mut cluster) = with_pid_ranges() else { return skipped("distinct PIDs: needs PID namespaces") };
    let mut pids: Vec<u32> = Vec::new();
    let mut start = |cluster: &Cluster, node: &str, ranks: &str| {
        let name = format!("pid{}", pids.len());
        let script = format!("[ $RANK = 0 ] && echo $$ >'{}'; exec sleep 600", cluster.path(&name).display());
        cluster.submit(&["--nodelist", node, "--ranks-per-node", ranks], &script);
        cluster.until("the job runs", |cluster| read(&cluster.path(""), &name).ends_with('\n'));
        pids.push(read(&cluster.path(""), &name).trim().parse().expect("a PID"));
    };
    start(&cluster, "n1", "1");
    start(&cluster, "n1", "2");
    cluster.kill_agent("n1");
    start_agent(&mut cluster, r#"exec "$@""#, &["--containers", "off"]);
    cluster.agent("n2", &[]);
    // More jobs than initial ranges, so that two would share one without the reservations.
    for ranks in ["1", "2"].repeat(7) {
        start(&cluster, "n1", ranks);
    }
    cluster.until_node(1, "READY");
    start(&cluster, "n2", "1");
    let pid_max = cluster.ares(&["run", "--", "cat", "/proc/sys/kernel/pid_max"]).ok().out;
    let least = pid_max.trim().parse::<u32>().expect("a number") / 2_048;
    pids.sort_unstable();
    assert!(pids.windows(2).all(|pair| pair[1] - pair[0] > least), "{pids:?}");
}

/// Open MPI names its session directory and shared memory by mpirun's PID, and removes them at its end.
#[test]
fn two_open_mpi_jobs_share_a_node() {
    const PROGRAM: &str = r#"
        #include <mpi.h>
        #include <stdio.h>
        #include <unistd.h>
        int main(int argc, char **argv) {
            int one = 1, sum = 0;
            MPI_Init(&argc, &argv);
            fclose(fopen(argv[1], "w"));
            while (access(argv[2], F_OK)) usleep(10000);
            MPI_Allreduce(&one, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
            printf("sum %d\n", sum);
            return MPI_Finalize();
        }"#;
    let is_installed = succeeds("mpicc --showme:version && mpirun --version | grep 'Open MPI'");
    let Some(cluster) = is_installed.then(with_pid_ranges).flatten() else {
        return skipped("two MPI jobs: needs Open MPI with mpicc, and PID namespaces");
    };
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("sum.c"), PROGRAM).expect("a file");
    let here = dir.path().display().to_string();
    assert!(succeeds(&format!("cd '{here}' && mpicc -o sum sum.c")));
    let jobs = ["a b", "b a"].map(|files| {
        let script = format!(
            "TMPDIR=$PWD exec mpirun --allow-run-as-root --oversubscribe --bind-to none -n 2 --mca pml ob1 \
             --mca btl self,vader --mca oob_tcp_if_include lo sh -c 'echo session $PMIX_SERVER_TMPDIR; exec ./sum {files}'"
        );
        cluster.submit(&["-D", &here, "--rank-variables", "off", "--retries", "0"], &script)
    });
    let [first, second] = jobs.map(|job| {
        let code = cluster.ares(&["wait", &job]).code;
        let log = cluster.ares(&["logs", &job]).ok().out;
        assert_eq!((code, log.matches("sum 2\n").count()), (0, 2), "{log}");
        log.lines().find(|line| line.starts_with("session /")).expect("its directory").to_owned()
    });
    assert_ne!(first, second);
}

#[test]
fn jobs_and_steps_have_the_umask_of_their_submitter() {
    let site = Site::new();
    for (mask, command) in [
        ("0077", r#""$ARES" run --"#),
        ("0002", r#""$ARES" run --export none --"#),
        ("0007", "srun"),
        ("0027", "salloc srun"),
    ] {
        let output = shell(&site, &format!("umask {mask}; {command} sh -c 'echo $(umask) $ARES_UMASK'"));
        assert_eq!(output.trim_end(), mask, "{command}");
    }
    assert_eq!(shell(&site, r#""$ARES" run -e ARES_UMASK=17 -- sh -c umask"#), "0017\n");
    site.cluster.ares(&["submit", "-e", "ARES_UMASK=888", "--", "true"]).refused(2, &["ARES_UMASK must be an octal"]);

    site.script("job.sh", "touch made; umask 037; srun sh -c umask");
    shell(&site, "umask 007; sbatch -W -N2 -o logs/out job.sh");
    let mode = |name: &str| fs::metadata(site.here.join(name)).expect("it exists").mode() & 0o777;
    assert_eq!(["made", "logs", "logs/out"].map(mode), [0o660, 0o770, 0o660]);
    assert_eq!(read(&site.here, "logs/out"), "0037\n0037\n");

    let resubmit = r#"job=$(umask 067; "$ARES" submit -- sh -c umask); "$ARES" wait $job >&2
        job=$("$ARES" resubmit $job); "$ARES" wait $job >&2; "$ARES" logs $job; "$ARES" show $job"#;
    let output = shell(&site, resubmit);
    assert!(output.starts_with("0067\n") && !output.contains("ARES_UMASK"), "{output}");
}

/// Clients up to 0.2.0 send no umask.
#[test]
fn a_retried_submission_is_deduplicated_regardless_of_umask() {
    let cluster = Cluster::start();
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(async {
        let client = Client::new(cluster.servers.clone(), Identity::new("", "").expect("valid"));
        for first in [None, Some("0077")] {
            let request_id = proto::request_id();
            let submit = async |program: &str, mask: Option<&str>| {
                let env = mask.iter().map(|mask| (proto::umask::VARIABLE.to_owned(), (*mask).to_owned())).collect();
                let body = Some(v1::Body { argv: vec![program.to_owned()], env, ..Default::default() });
                let job = Some(Box::new(v1::JobSpec { body, ..Default::default() }));
                let request = v1::SubmitJobRequest { request_id: request_id.clone(), job, user: USER.to_owned() };
                client.submit_job(request).await.map(|reply| reply.job_id).map_err(|error| error.reason().to_owned())
            };
            let job = submit("true", first).await.expect("a job");
            for has_ended in [false, true] {
                if has_ended {
                    cluster.ares(&["cancel", &job.to_string()]).ok();
                }
                for mask in [None, Some("0022"), Some("0077")] {
                    assert_eq!(submit("true", mask).await, Ok(job), "{first:?}, then {mask:?}");
                    assert_eq!(submit("false", mask).await, Err("REQUEST_MISMATCH".to_owned()));
                }
            }
        }
    });
}

#[test]
fn a_job_gets_login_variables_even_if_its_agent_has_none() {
    let Ok(Some(User { name, dir, .. })) = User::from_uid(geteuid()) else {
        return skipped("variables of a login: this uid has no account");
    };
    let mut cluster = Cluster::start();
    start_agent(&mut cluster, r#"exec env -u USER -u LOGNAME -u HOME -u TMPDIR "$@""#, &["--containers", "off"]);
    let job = cluster.submit(&[], "sleep 600");
    cluster.until_state(&job, "RUNNING");
    for command in [&["run"][..], &["exec", &job]] {
        // A shell would set PWD by itself.
        let print = ["-D", "/usr", "--", "printenv", "USER", "LOGNAME", "HOME", "PWD", "TMPDIR"];
        let output = cluster.ares(&[command, &print].concat()).ok().out;
        assert_eq!(output, format!("{name}\n{name}\n{}\n/usr\n/tmp\n", dir.display()));
    }
    cluster.ares(&["run", "-e", "TMPDIR=/own", "--", "printenv", "PWD", "TMPDIR"]).ok().shows(&["/work\n/own\n"]);
}

#[test]
fn a_job_can_requeue_itself_when_it_runs_under_another_account() {
    let site = Site::new();
    let script = r#"USER=ada "$ARES" run -- sh -c '[ $ARES_ATTEMPT = 2 ] && echo "second as $USER" && exit
        ares requeue $ARES_JOB_ID && sleep 60'"#;
    assert!(shell(&site, script).ends_with(&format!("second as {USER}\n")));
    site.cluster
        .ares(&["run", "--", "sh", "-c", "USER=bob ares requeue $ARES_JOB_ID; true"])
        .ok()
        .shows(&["not bob's"]);
}

#[test]
fn commands_that_ares_starts_keep_transparent_huge_pages() {
    const PRINT: &str = "grep THP_enabled /proc/self/status";
    const ENABLED: &str = "THP_enabled:\t1\n";
    if !read(Path::new("/proc/self"), "status").contains(ENABLED) {
        return skipped("transparent huge pages: they are disabled here");
    }
    let mut site = Site::new();
    for command in [
        "salloc",
        r#""$ARES" run --export PATH -- srun"#,
        r#""$ARES" lock run name --"#,
        r#"ARES_FENCING_TOKEN=1 "$ARES" fence run file --"#,
    ] {
        assert_eq!(shell(&site, &format!("{command} {PRINT}")), ENABLED, "{command}");
    }
    let here = site.here.display().to_string();
    write_program(&site.here.join("before.d/check"), &format!("#!/bin/sh\n{PRINT} >>'{here}/checked'\n"));
    site.cluster.agent("checked", &["--check-dir", &here]);
    site.cluster.until("it has registered", |cluster| cluster.nodes().len() > 2);
    site.cluster.ares(&["run", "--nodelist", "checked", "--", "true"]).ok();
    assert!(read(&site.here, "checked").starts_with(ENABLED));
}

#[test]
fn a_local_task_of_srun_has_its_directory_in_pwd() {
    assert_eq!(shell(&Site::new(), r#""$ARES" run --export PATH -- srun -D /usr printenv PWD"#), "/usr\n");
}

#[test]
fn ranks_steps_and_containers_get_no_keys_or_capabilities_of_the_agent() {
    const AGENT: &str = r#"exec keyctl session - sh -c 'keyctl add user of-agent secret @s &&
        exec setpriv --inh-caps +net_raw "$@"' sh "$@""#;
    const PRINT: &str = "keyctl show @s; grep CapInh /proc/self/status; echo $(umask) $TMPDIR $USER";
    if !geteuid().is_root() || !succeeds(&format!("set -- unshare -m which pivot_root; {AGENT}")) {
        return skipped("keyrings: needs root, mount namespaces and keyctl");
    }
    let engine = tempfile::tempdir().expect("a directory");
    write_program(
        &engine.path().join("bin/podman"),
        include_str!("../../../gpu-agent/tests/agent_processes/podman.sh"),
    );
    let mut cluster = Cluster::start();
    fs::set_permissions(cluster.path(""), Permissions::from_mode(0o755)).expect("it is ours");
    let script = format!("PATH='{}/bin':$PATH; {AGENT}", engine.path().display());
    start_agent(&mut cluster, &script, &["--run-as", "nobody", "--containers", "podman"]);
    cluster.until("it runs containers", |cluster| cluster.json(&["nodes"])[0]["labels"]["containers"] == "podman");
    for options in [&[][..], &["--ranks-per-node", "2"], &["--image", "r.example/any", "-D", "/"]] {
        let print = |command: &[&str]| {
            let command = cluster.command(&[command, &["--", "sh", "-c", PRINT]].concat());
            let wanted = ["_uid.65534", "CapInh:\t0000000000000000\n", "0027 /tmp nobody\n"];
            let ran = run(wrapped(r#"umask 027; exec "$@""#, &command)).ok();
            assert!(!ran.out.contains("of-agent"), "{options:?}: {}", ran.out);
            ran.shows(&wanted).out
        };
        let job = cluster.submit(options, "keyctl add user of-job secret @s && echo added && exec sleep 600");
        cluster
            .until("the job has a key", |cluster| cluster.ares(&["logs", &job, "--rank", "0"]).out.contains("added"));
        assert!(print(&["exec", &job]).contains("of-job"), "a step shares the keyring of its rank");
        assert!(!print(&[&["run"], options].concat()).contains("of-job"), "another job does not");
        cluster.ares(&["cancel", &job]).ok();
    }
}

#[test]
fn launch_options_reach_the_job_and_its_steps() {
    let site = Site::new();
    let step = r#"ares exec $ARES_JOB_ID --gpus 0 -- printenv CUDA_VISIBLE_DEVICES TORCH_ELASTIC_SHUTDOWN_TIMEOUT"#;
    let options = "--gpus 2 --rank-variables auto --signal-scope all --lease-ttl 10m --kill-grace 2m";
    let script = format!(r#""$ARES" run {options} -- sh -c 'echo ${{LOCAL_RANK-unset}}; {step} </dev/null'"#);
    assert_eq!(shell(&site, &script), "unset\n\n120\n");
}

#[test]
fn cancel_with_sigkill_skips_or_ends_the_grace_period() {
    let mut cluster = Cluster::start();
    start_agent(&mut cluster, r#"exec "$@""#, &["--containers", "off"]);
    for (name, first, restarts) in
        [("running", None, false), ("cancelled", Some("cancel"), false), ("requeued", Some("requeue"), true)]
    {
        let notes = cluster.path(name);
        let script =
            format!("exec >>'{}'; trap 'echo term' TERM; echo up; while :; do sleep 0.1; done", notes.display());
        let job = cluster.submit(&["--ranks-per-node", "2", "--lease-ttl", "1h", "--kill-grace", "10m"], &script);
        let count = |cluster: &Cluster, word: &str| read(&cluster.path(""), name).matches(word).count();
        cluster.until("both ranks run", |cluster| count(cluster, "up") == 2);
        if let Some(verb) = first {
            cluster.ares(&[verb, &job]).ok();
            cluster.until("the grace period begins", |cluster| count(cluster, "term") >= 2);
        }
        if restarts {
            cluster.kill_agent("n1");
        }
        assert_eq!(cluster.json(&["cancel", "--signal", "KILL", &job])["cancelled"][0].to_string(), job);
        if restarts {
            start_agent(&mut cluster, r#"exec "$@""#, &["--containers", "off"]);
        }
        cluster.until_state(&job, "CANCELLED");
    }
}

#[test]
fn a_job_finds_a_program_below_the_home_that_the_user_has_on_the_node() {
    let mut cluster = Cluster::start();
    for home in ["laptop", "node"] {
        let tool = cluster.path(home).join(".local/bin/own-tool");
        fs::create_dir_all(tool.parent().unwrap()).unwrap();
        fs::write(&tool, format!("#!/bin/sh\necho {home}\n")).unwrap();
        fs::set_permissions(&tool, Permissions::from_mode(0o755)).unwrap();
    }
    let script = format!("HOME={:?} exec \"$@\"", cluster.path("node"));
    start_agent(&mut cluster, &script, &["--containers", "off"]);
    let laptop = cluster.path("laptop");
    let run_tool = |options: &[&str]| {
        let mut command = cluster.command(&[&["run"], options, &["--", "own-tool"]].concat());
        command.env("HOME", &laptop).env("PATH", format!("{}/.local/bin:/usr/bin:/bin", laptop.display()));
        command.current_dir(laptop.join(".local"));
        run(command)
    };
    assert_eq!(run_tool(&[]).ok().out, "node\n");
    assert_eq!(run_tool(&["--upload"]).ok().out, "node\n");
    run_tool(&["--export", "none"]).code(1).says(&["--export PATH"]);

    fs::rename(cluster.path("node/.local/bin/own-tool"), cluster.path("node/.local/bin/basename")).unwrap();
    for (path, expected) in
        [("OWN:/usr/bin", "node\n"), ("/no/bin:OWN:/usr/bin", "node\n"), ("/usr/bin:OWN", "system\n")]
    {
        let mut command = cluster.command(&["run", "--", "basename", "/no/system"]);
        command.env("HOME", &laptop).env("PATH", path.replace("OWN", &format!("{}/.local/bin", laptop.display())));
        assert_eq!(run(command).ok().out, expected, "{path}");
    }
}
