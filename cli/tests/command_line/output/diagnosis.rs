//! `ares why` for failed and running jobs, `logs --timestamps` and `exec --all-ranks`.

use serde_json::json;

use crate::api::http::get;
use crate::harness::Cluster;

#[test]
fn why_names_the_rank_at_fault() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--fence-program", "/bin/false", "--fence-after", "10s"]);
    for node in ["n1", "n2"] {
        cluster.agent(node, &["--gpus", "sim:dgx1-v100"]);
    }
    cluster.until_node(1, "READY");
    the_first_error_outlives_retries_and_output_files(&cluster);
    the_error_file_is_read_unless_it_is_a_link(&cluster);
    srun_tasks_have_their_own_output_and_exit(&cluster);
    a_sweep_is_grouped_by_error(&cluster);

    let job = cluster.submit(&["--nodes", "2"], "echo ready; until [ -e quit ]; do sleep 0.3; done");
    cluster.until_state(&job, "RUNNING");
    let script = "cat; printf out$RANK; echo err >&2; exit $((RANK * 7))";
    let ran = cluster.ares(&["exec", &job, "--all-ranks", "--", "sh", "-c", script]).code(7);
    ran.shows(&["0: out0\n", "1: out1\n"]).says(&["0: err\n", "1: err\n", "ranks: 1."]);
    cluster.ares(&["exec", &job, "-r", "1", "--", "touch", "quit"]);
    cluster.until("rank 1 has exited", |cluster| cluster.ares(&["why", &job]).ok().out.contains("exited with code 0"));
    let ranks = &cluster.json(&["why", &job])["diagnosis"]["ranks"];
    assert_eq!((&ranks[0]["last_line"], &ranks[1]["state"]), (&json!("ready"), &json!("EXITED")), "{ranks}");

    let node = ranks[0]["node"].as_str().expect("a name");
    cluster.kill_agent(node);
    cluster.ares(&["why", &job]).ok().shows(&["UNKNOWN", &format!("cannot read the output on {node}")]);
    let failed = format!("fencing of node {node} failed");
    cluster.until(&failed, |cluster| cluster.ares(&["why", &job]).ok().out.contains(&failed));
}

fn the_first_error_outlives_retries_and_output_files(cluster: &Cluster) {
    let script = "case $ARES_ATTEMPT$RANK in
        10) until [ -e failed ]; do sleep 0.1; done; echo 'RuntimeError: Connection closed by peer'; exit 1;;
        11) echo 'OSError: No space left on device' >&2; touch failed; exec sleep 600;;
        *) echo 'EOFError: truncated checkpoint'; exit 1;;
    esac";
    let options = ["--ranks-per-node", "2", "--retries", "1", "--retry-initial", "1s", "--stdout", "gang.out"];
    let submitted = jiff::Timestamp::now();
    let job = cluster.submit(&options, script);
    cluster.until_state(&job, "FAILED");
    let ended = jiff::Timestamp::now();
    std::fs::remove_file(cluster.path("gang.out")).expect("the job wrote it");

    let logs = format!("ares logs {job} -r 1 --attempt 1");
    cluster.ares(&["why", &job]).ok().shows(&["| OSError: No space", "DISK_FULL", &logs, "| EOFError"]);
    for why in [cluster.json(&["why", &job]), get(cluster, &format!("/v1/jobs/{job}/why"))] {
        let error = &why["diagnosis"]["first_error"];
        assert_eq!(json!([error["attempt"], error["rank"], error["cause"]]), json!([1, 1, "DISK_FULL"]), "{why}");
    }
    let out = cluster.ares(&["logs", &job, "--timestamps", "--all-ranks", "--attempt", "1"]).ok().out;
    let time = out.lines().find_map(|line| line.strip_suffix(" 1: OSError: No space left on device")).expect(&out);
    // A delayed heartbeat looks like clock skew, and shifts the time back.
    let earliest = submitted - crate::harness::SOON;
    assert!((earliest..=ended).contains(&time.parse::<jiff::Timestamp>().expect(time)), "{out}");
}

fn the_error_file_is_read_unless_it_is_a_link(cluster: &Cluster) {
    let write =
        r#"printf '{"message": {"extraInfo": {"py_callstack": "KeyError: 7", "timestamp": "%s"}}}' $(date +%s) >e"#;
    for (command, quote) in [("cp", json!(["KeyError: 7"])), ("ln -s", json!([]))] {
        let job =
            cluster.submit(&["--retries", "0"], &format!("{write}; {command} e \"$TORCHELASTIC_ERROR_FILE\"; exit 1"));
        cluster.until_state(&job, "FAILED");
        assert_eq!(cluster.json(&["why", &job])["diagnosis"]["first_error"]["quote"], quote);
    }
}

fn srun_tasks_have_their_own_output_and_exit(cluster: &Cluster) {
    let dir = cluster.path("steps").display().to_string();
    std::fs::create_dir(&dir).expect("a directory");
    let task = "echo task $SLURM_PROCID; until [ -e go ]; do sleep 0.1; done
        [ $SLURM_PROCID = 3 ] && echo MemoryError || echo Connection closed by peer; exit 1";
    let script = format!("{dir}/job.sh");
    let text = format!("#!/bin/sh\n#SBATCH -N2 -c2\nsrun false; srun -n4 --overlap -o out.%t sh -c '{task}'");
    std::fs::write(&script, text).expect("the directory exists");
    let job = cluster.ares(&["submit", "--chdir", &dir, "--retries", "0", &script]).ok().out.trim_end().to_owned();
    cluster.until("all tasks have printed", |cluster| {
        let tasks = &cluster.json(&["why", &job])["diagnosis"]["tasks"];
        (0..4).all(|task| tasks[task]["last_line"] == format!("task {task}"))
    });
    assert_eq!(cluster.ares(&["logs", &job, "--task", "1"]).ok().out, "task 1\n");
    std::fs::write(format!("{dir}/go"), "").expect("the directory exists");
    cluster.until_state(&job, "FAILED");
    let error = &get(cluster, &format!("/v1/jobs/{job}/why"))["diagnosis"]["first_error"];
    let found = json!([error["rank"], error["task"]["step"], error["task"]["task"], error["cause"]]);
    assert_eq!(found, json!([1, 1, 3, "HOST_OUT_OF_MEMORY"]), "{error}");
    let file = std::fs::read_to_string(error["task"]["files"][0].as_str().expect("a path")).expect("srun wrote it");
    assert_eq!([cluster.ares(&["logs", &job, "--task", "1.3"]).ok().out, file], ["task 3\nMemoryError\n"; 2]);
}

fn a_sweep_is_grouped_by_error(cluster: &Cluster) {
    let items = cluster.path("items");
    std::fs::write(&items, "lr=0.1\ncrash\nlr=25\nfine\n").expect("a file");
    let script = "case $ARES_TASK_ITEM in lr*) echo ValueError: bad $ARES_TASK_ITEM; exit 1;; crash) exit 3;; esac";
    let job = cluster.submit(&["--retries", "0", "--each-line", &items.display().to_string()], script);
    cluster.until_state(&job, "FAILED");
    let task = |index: u32, item: &str| json!({"index": index, "item": item, "task": format!("{job}_{index}")});
    let expected = json!([[task(0, "lr=0.1"), task(2, "lr=25")], [task(1, "crash")]]);
    for why in [cluster.json(&["why", &job]), get(cluster, &format!("/v1/jobs/{job}/why"))] {
        let groups = why["diagnosis"]["groups"].as_array().expect("a list");
        assert_eq!(groups.iter().map(|group| group["tasks"].clone()).collect::<serde_json::Value>(), expected);
    }
}
