//! `--input`: a job reads the results of other jobs, wherever they ran.

use std::collections::BTreeSet;
use std::fs;

use serde_json::json;

use crate::harness::{Cluster, account, run};

#[test]
fn inputs_are_copied_across_nodes_only_for_authorized_users() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    for node in ["n1", "n2"] {
        cluster.agent(node, &["--run-as", &account()]);
    }
    cluster.until_ready(2);
    let produce =
        "mkdir -p out/env; echo $RANK | tee out/shard$RANK other out/env/pyvenv.cfg; echo 0 | tee out/both model
        [ $RANK = 1 ] || touch -d yesterday out/both model";
    let source = cluster.submit(&["--hold", "--nodes=2"], produce);
    let consume = r#"echo $(find . -type f | sort) $(cat model out/*); echo changed >model"#;
    let reader = cluster.submit(&["--nodes=2", "--input=last:out", "--input=last:model"], consume);
    let single = cluster.submit(&["--input", &format!("{source}:out/shard1"), "--retries=0"], "grep -x 1 out/shard1");
    let missing = cluster.submit(&["--input", &format!("{source}:none")], "true");
    let id: u64 = source.parse().unwrap();
    cluster.ares(&["update", &reader, "--after", "none"]).ok();
    let shown = cluster.json(&["show", &reader]);
    assert_eq!(shown["inputs"], json!([{"job": id, "path": "out"}, {"job": id, "path": "model"}]));
    assert_eq!(shown["after"], json!([{"job": id, "kind": "afterok"}]));

    cluster.ares(&["release", &source]).ok();
    cluster.ares(&["wait", &reader]).ok();
    let again = cluster.ares(&["resubmit", &reader, "--nice=1"]).ok().out;
    for (job, rank) in [(reader.as_str(), "0"), (again.trim(), "1")] {
        cluster.ares(&["wait", job]).ok();
        let log = cluster.ares(&["logs", job, "-r", rank]).ok().out;
        assert_eq!(log, "./model ./out/both ./out/shard0 ./out/shard1 0 0 0 1\n");
    }
    let listed = cluster.json(&["fetch", &source]);
    let paths: BTreeSet<_> = listed.as_array().unwrap().iter().map(|file| file["path"].as_str()).collect();
    assert_eq!(paths.len(), 5, "{listed}");
    let results = cluster.json(&["fetch", &reader]);
    assert_eq!(results.as_array().unwrap().iter().map(|file| &file["path"]).collect::<Vec<_>>(), ["model"; 2]);
    cluster.ares(&["wait", &single]).ok();
    cluster.until_state(&missing, "FAILED");
    assert_eq!(cluster.job(&missing).attempts.len(), 1);

    let array = cluster.submit(&["--hold", "--array=0-1"], "true");
    let submit = |input: String| cluster.command(&["submit", "--input", &input, "--", "true"]);
    for input in [source.clone(), format!("{source}:../part"), format!("{source}:/etc"), "1-2:out".to_owned()] {
        run(submit(input)).code(2);
    }
    let of_task = run(submit(format!("{array}_1:out"))).ok().out;
    cluster.ares(&["cancel", &array]).ok();
    cluster.until_state(of_task.trim(), "SKIPPED");
    let reruns = cluster.ares(&["resubmit", &format!("{array}_1"), of_task.trim()]).ok().out;
    let (task, new_reader) = reruns.trim().split_once('\n').unwrap();
    let task: u64 = task.parse().unwrap();
    let shown = cluster.json(&["show", new_reader]);
    assert_eq!(shown["inputs"][0]["job"], task);
    assert_eq!(shown["after"], json!([{"job": task, "kind": "afterok"}]));
    let mut by_bob = submit(format!("{source}:out"));
    by_bob.env("ARES_TOKEN", cluster.ares(&["token", "create", "--user=bob", "--expires=1h"]).ok().out.trim());
    run(by_bob).refused(4, &["NOT_OWNER"]);

    // What a power cut leaves if it precedes the sync.
    let attempt = cluster.job(&source).attempts.remove(0);
    let dir = cluster.path(&format!("{}/attempts/{}", attempt.nodes[0], attempt.token));
    cluster.until("the results are synced", |_| fs::remove_file(dir.join("synced")).is_ok());
    fs::write(dir.join("part"), "").unwrap();
    cluster.ares(&["fetch", &source, "model"]).code(1);
    assert!(cluster.path("model.unverified").exists() && !cluster.path("model").exists());
    cluster.until_state(run(submit(format!("{source}:model"))).ok().out.trim(), "FAILED");
}

#[test]
fn listed_members_read_each_others_jobs_but_not_their_variables_and_change_nothing() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("n1", &["--run-as", &account()]);
    cluster.until_ready(1);
    let token = |user: &str| cluster.ares(&["token", "create", "--user", user, "--expires=1h"]).ok().out;
    let [ann, bob, eve] = ["ann", "bob", "eve"].map(token);
    let by = |token: &str, args: &[&str]| {
        let mut command = cluster.command(args);
        command.env("ARES_TOKEN", token.trim());
        run(command)
    };
    let submit = |token: &str, option: &str, script: &str| {
        by(token, &["submit", "--tenant=lab", "--retries=0", option, "--", "sh", "-c", script])
            .ok()
            .out
            .trim()
            .to_owned()
    };
    cluster.ares(&["tenant", "create", "lab", "--members=ann,bob"]).ok();
    let earlier = submit(&ann, "--hold", "true");
    cluster.ares(&["tenant", "set", "lab", "--members-read"]).ok();
    let job = submit(&ann, "--env=HUSH=1", "echo weights | tee model");
    let reader = submit(&bob, &format!("--input={job}:model"), "grep -x weights model");
    cluster.until_state(&reader, "SUCCEEDED");

    assert_eq!(by(&bob, &["logs", &job]).ok().out, "weights\n");
    by(&bob, &["fetch", &job, "model"]).ok();
    for args in [["show", &job], ["get", &format!("/jobs/{job}")]] {
        let [own, shared] = [&ann, &bob].map(|token| by(token, &args).ok().out);
        assert!(own.contains("HUSH") && !shared.contains("HUSH") && shared.contains("tee model"), "{shared}");
    }
    let held = submit(&ann, "--hold", "true");
    for (token, args) in
        [(&eve, ["logs", &job]), (&bob, ["logs", &earlier]), (&bob, ["resubmit", &job]), (&bob, ["cancel", &held])]
    {
        by(token, &args).code(4);
    }

    let late = submit(&bob, "--hold", "true");
    let blocked = by(
        &bob,
        &[
            "submit",
            "--tenant=lab",
            "--retries=0",
            &format!("--after=afterany:{late}"),
            &format!("--input={job}:model"),
            "--",
            "true",
        ],
    )
    .ok()
    .out;
    cluster.ares(&["tenant", "set", "lab", "--members-read", "false"]).ok();
    by(&bob, &["fetch", &job]).code(4);
    by(&bob, &["release", &late]).ok();
    cluster.until_state(blocked.trim(), "FAILED");
}

#[test]
fn different_files_with_one_path_fail_the_job_that_reads_them() {
    let mut cluster = Cluster::start();
    ["n1", "n2"].iter().for_each(|node| cluster.agent(node, &[]));
    cluster.until_ready(2);
    let write = |word: &str| format!("mkdir out; echo {word} >out/model; echo equal >out/config");
    let one = cluster.submit(&[], &write("one"));
    let two = cluster.submit(&[], &write("two"));
    let gang = cluster.submit(&["--nodes=2"], &write("$RANK"));
    fs::create_dir_all(cluster.path("project/out")).unwrap();
    fs::write(cluster.path("project/out/model"), "one\n").unwrap();
    let input = |job: &str, path: &str| format!("--input={job}:{path}");
    let upload = "--upload=project".to_owned();
    for (options, named) in [
        (vec![input(&one, "out/config"), input(&two, "out/config"), input(&gang, "out/config")], None),
        (vec![upload.clone(), input(&one, "out"), input(&one, ".")], None),
        (vec![input(&one, "out"), input(&two, "out/model")], Some(format!("input {one}:out;"))),
        (vec![upload, input(&two, ".")], Some("the upload".to_owned())),
        (vec![input(&gang, "out")], Some(format!("nodes of job {gang}"))),
        (vec![input(&gang, "out/model")], Some(format!("nodes of job {gang}"))),
    ] {
        let mut submit = cluster.command(&["submit"]);
        submit.args(options).args(["--", "grep", "-x", "equal", "out/config"]);
        let waited = cluster.ares(&["wait", run(submit).ok().out.trim()]);
        match named {
            None => waited.ok(),
            Some(other) => waited.code(1).says(&["out/model", &other]),
        };
    }
}

#[test]
fn an_input_from_a_restarted_gang_contains_the_latest_version_of_each_file() {
    const SCRIPT: &str = "set -e
        case $ARES_ATTEMPT-$NODE_RANK in
        1-0) mkdir -p out/old; for name in best model old/w pruned shard; do echo $name >out/$name; done
             touch -d yesterday out/best; ln -s none out/latest
             ares checkpoint done --wait out; ares requeue $ARES_JOB_ID; exec sleep 600 ;;
        1-1) exec sleep 600 ;;
        2-0) mv out/best out/model; rm out/pruned; ln -s ../base out/chosen ;;
        2-1) mkdir -p runs/2; echo 2 | tee runs/2/w out/shard; ln -sfn ../runs/2 out/latest; touch -d @900 runs/2
             rm -r out/old ;;
        esac";
    let mut cluster = Cluster::start();
    ["n1", "n2"].iter().for_each(|node| cluster.agent(node, &[]));
    cluster.until_ready(2);
    cluster.submit(&[], "echo base >base");
    let source = cluster.submit(&["--nodes=2", "--retries=0", "--input=last:base"], SCRIPT);
    let tree = "out/chosen:base out/latest/w:2 out/model:best out/shard:2 900";
    // The first reader may precede the seal.
    for (path, expected) in
        [("out", tree), ("out/shard", "out/shard:2"), ("out/latest", "out/latest/w:2 900"), ("out", tree)]
    {
        let script = "echo $(grep -R . out | sort; stat -Lc %Y out/latest 2>/dev/null)";
        let reader = cluster.submit(&["--input", &format!("{source}:{path}")], script);
        cluster.until_state(&reader, "SUCCEEDED");
        assert_eq!(cluster.ares(&["logs", &reader]).ok().out.trim_end(), expected);
    }
    for deleted in ["out/pruned", "out/old", "out/old/w"] {
        let reader = cluster.submit(&["--input", &format!("{source}:{deleted}")], "true");
        cluster.until_state(&reader, "FAILED");
    }
}

#[test]
fn a_corrupt_stored_upload_is_never_reused_for_a_new_job() {
    let cluster = Cluster::start();
    fs::create_dir(cluster.path("project")).unwrap();
    fs::write(cluster.path("project/file"), "text").unwrap();
    let submit = || cluster.ares(&["submit", "--upload=project", "--", "true"]).ok().out;
    let (job, archive) = (submit(), cluster.path("r0/uploads/0.tgz"));
    let intact = fs::read(&archive).unwrap();
    let corrupt = || fs::write(&archive, vec![0; intact.len()]).unwrap();
    cluster.ares(&["cancel", job.trim()]).ok();
    corrupt();
    submit();
    assert_eq!(fs::read(&archive).unwrap(), intact);
    corrupt();
    cluster.ares(&["resubmit", job.trim()]).refused(3, &["NOT_FOUND"]);
}
