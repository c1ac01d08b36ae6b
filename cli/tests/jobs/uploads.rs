//! `--upload`: jobs run the code that was submitted, whatever happens to the directory or the replicas.

use std::fs;

use crate::harness::{Cluster, Ran, ares, run};

fn write(cluster: &Cluster, name: &str, content: &str) {
    let path = cluster.path("project").join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn upload(cluster: &Cluster, verb: &str, rest: &[&str]) -> Ran {
    cluster.ares(&[&[verb, "--upload", "project"], rest].concat())
}

#[test]
fn a_remembered_upload_is_never_stale() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    write(&cluster, "notes", "one");
    let run_on = |cluster: &Cluster, project: &Cluster| {
        let mut command = cluster.command(&["run", "--upload", ".", "--", "cat", "notes"]);
        command.current_dir(project.path("project")).env("XDG_CACHE_HOME", project.path("cache"));
        crate::harness::run(command).ok().out
    };
    assert_eq!(run_on(&cluster, &cluster), "one");
    assert!(cluster.path("cache/ares/uploads").exists());
    let mut other = Cluster::start();
    other.agent("n1", &[]);
    assert_eq!([run_on(&cluster, &cluster), run_on(&other, &cluster)], ["one", "one"]);
    let notes = cluster.path("project/notes");
    let modified = notes.metadata().unwrap().modified().unwrap();
    write(&cluster, "notes", "two");
    fs::File::open(notes).unwrap().set_modified(modified).unwrap();
    assert_eq!(run_on(&cluster, &cluster), "two");
}

#[test]
fn each_attempt_gets_its_own_copy_of_the_upload() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    write(&cluster, "src/job.sh", "echo changed >>notes; ls .. >made; touch ../made; [ $ARES_ATTEMPT = 2 ]");
    write(&cluster, ".gitignore", "\u{feff}*.bin\r\n");
    write(&cluster, ".aresignore", "!kept.bin\n");
    for name in ["src/notes", "kept.bin", "ignored.bin", "env/pyvenv.cfg", ".git/config"] {
        write(&cluster, name, "original\n");
    }
    let held = upload(
        &cluster,
        "submit",
        &["--hold", "--persist=", "--array", "0-1", "-D", "project/src", "--", "sh", "job.sh"],
    );
    let held = held.ok().says(&["Uploaded 5 files", "without .git, env, ignored.bin."]);
    let (array, task) = (held.out.trim(), format!("{}_1", held.out.trim()));
    write(&cluster, "src/notes", "original\n");
    upload(&cluster, "run", &["--", "cat", "src/notes"]).ok().says(&["Already uploaded"]).shows(&["original"]);
    write(&cluster, "src/job.sh", "exit 1");
    cluster.ares(&["release", array]).ok();
    cluster.ares(&["wait", array]).ok();
    let digest = cluster.json(&["show", &task])["upload"].as_str().unwrap().to_owned();
    cluster.ares(&["show", array]).ok().shows(&[&digest]);

    cluster.ares(&["fetch", &task, "made", "src/made", "--force"]).refused(2, &["would both be copied"]);
    assert!(!cluster.path("made").exists());
    cluster.ares(&["fetch", &task, "made", "src/notes"]).ok();
    cluster.ares(&["fetch", &task, ".", "--to", "results"]).ok();
    let read = |name: &str| fs::read_to_string(cluster.path(name)).unwrap();
    assert_eq!([read("results/src/notes"), read("results/src/made")], ["original\nchanged\n", "kept.bin\nsrc\n"]);
    assert!(!cluster.path("results/src/job.sh").exists());
    let again = cluster.ares(&["resubmit", &task]).ok().says(&["reuses the old upload"]);
    cluster.ares(&["wait", again.out.trim()]).ok();
    assert_eq!(read("n1.log").matches("downloaded an upload").count(), 1);
}

#[test]
fn upload_errors_name_the_offending_files() {
    let cluster = Cluster::start();
    upload(&cluster, "submit", &["--", "true"]).refused(2, &["not a directory"]);
    write(&cluster, ".gitignore", "local.yaml");
    write(&cluster, "local.yaml", "");
    write(&cluster, "data/large", &"x".repeat(2 << 20));
    upload(&cluster, "submit", &["--", "true", "--config=local.yaml"]).refused(2, &["local.yaml", "not in the upload"]);
    upload(&cluster, "submit", &["--", "python3", "typo.py"]).refused(2, &["typo.py"]);
    upload(&cluster, "submit", &["-D", "/usr", "--", "true"]).refused(2, &["not part of the upload"]);
    upload(&cluster, "submit", &["--dry-run", "--", "true"]).ok().says(&["Would upload 2 files"]);
    cluster.ares(&["run", "--upload", "python3", "a.py"]).refused(2, &["ares run --upload -- python3 a.py"]);

    let preview = |rest: &[&str]| upload(&cluster, "submit", &[&["--dry-run"], rest].concat());
    preview(&["--", "true", "--out", "local.yaml", "--log-file=local.yaml"]).ok();
    write(&cluster, ".gitignore", "local.yaml\nruns/");
    for name in [".env", ".env.local", "vars", "runs/a", "runs/b", "../outside"] {
        write(&cluster, name, "A=1");
    }
    let with_variables = ["--env-file", "project/vars", "--", "true"];
    preview(&with_variables).ok().says(&["without .env, .env.local, local.yaml, runs, vars."]);
    write(&cluster, ".netrc", "machine example.org password made-up");
    write(&cluster, "deploy", "-----BEGIN OPENSSH PRIVATE KEY-----\n");
    preview(&with_variables).ok().says(&["without .env, .env.local, .netrc, deploy, local.yaml"]);
    preview(&["--", "cat", "deploy"]).refused(2, &["`!/deploy`"]);
    for name in ["project/.netrc", "project/deploy"] {
        fs::remove_file(cluster.path(name)).unwrap();
    }
    preview(&["--", "cat", "runs/a"]).refused(2, &["`!/runs/`, `/runs/*`, `!/runs/a`"]);
    write(&cluster, ".aresignore", "!/runs/\n/runs/*\n!/runs/a\n!/.env");
    preview(&["--", "cat", "runs/a"]).ok().says(&["without .env.local, local.yaml, runs/b."]);
    std::os::unix::fs::symlink("..", cluster.path("project/link")).unwrap();
    preview(&["--", "cat", "link/outside"]).refused(2, &["leads outside the upload"]);
    write(&cluster, "vars", "A=${NOT_SET}");
    preview(&with_variables).refused(2, &["${NOT_SET}"]);

    cluster.ares(&["policy", "set", "--upload-size", "1MiB"]).ok();
    upload(&cluster, "submit", &["--", "true"]).refused(2, &["the limit is 1 MiB", "data/large (2.0 MiB)"]);
    cluster.ares(&["policy", "set", "--upload-files", "2"]).ok();
    upload(&cluster, "submit", &["--", "true"]).refused(2, &["limit of 2 files"]);
    assert!(!cluster.path("r0/uploads").exists());
}

#[test]
fn an_ignored_link_to_a_data_set_is_named_and_its_advice_works() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    write(&cluster, "../set/sample", "the sample");
    write(&cluster, ".gitignore", "/data");
    std::os::unix::fs::symlink(cluster.path("set"), cluster.path("project/data")).unwrap();
    let preview = |rest: &[&str]| upload(&cluster, "submit", &[&["--dry-run", "--"], rest].concat());
    preview(&["true"]).ok().says(&["the ignored link data."]);
    preview(&["cat", "data/sample"]).refused(2, &["`!/data`"]);
    assert!(!preview(&["ls", "data"]).err.contains("outside the upload"));

    write(&cluster, ".aresignore", "!/data");
    let ran = upload(&cluster, "run", &["--", "cat", "data/sample"]).ok().shows(&["the sample"]);
    assert!(!ran.err.contains("ignored link"));
}

#[test]
fn an_upload_survives_corruption_replica_replacement_and_a_restore() {
    let mut cluster = Cluster::start();
    write(&cluster, "file", "the first version");
    let job = upload(&cluster, "submit", &["--hold", "--", "cat", "file"]).ok().out.trim().to_owned();
    let founder = cluster.json(&["cluster", "members"])[0]["replica_id"].as_str().unwrap().to_owned();
    cluster.join();
    assert!(cluster.path("r1/uploads/0.tgz").exists(), "it votes only once it has the upload");
    write(&cluster, "file", "the second version");
    upload(&cluster, "submit", &["--hold", "--", "cat", "file"]).ok();
    assert!(cluster.path("r0/uploads/1.tgz").exists() && cluster.path("r1/uploads/1.tgz").exists());

    fs::write(cluster.path("r1/uploads/0.tgz"), "damaged").unwrap();
    let save = ["backup", "save", "backup", "--join-token", &cluster.token];
    cluster.ares(&[&save[..], &["--server", &cluster.servers[1]]].concat()).ok();
    assert_eq!(cluster.json(&["backup", "inspect", "backup"])["uploads"], 2);
    cluster.ares(&["backup", "restore", "backup", "--dir", "restored"]).ok();
    let archive = |dir: &str| fs::read(cluster.path(dir).join("uploads/0.tgz")).unwrap();
    assert_eq!(archive("restored"), archive("r0"));

    fs::remove_dir_all(cluster.path("r1/uploads")).unwrap();
    cluster.until("the founder is removed", |cluster| cluster.ares(&["cluster", "remove", &founder]).code == 0);
    cluster.kill_replica(0);
    cluster.agent("n1", &[]);
    cluster.ares(&["release", &job]).ok();
    cluster.ares(&["wait", &job]).ok();
    cluster.ares(&["logs", &job]).ok().shows(&["the first version"]);

    cluster.kill_replica(1);
    let mut recover = ares(&["cluster", "recover", "--from-survivor"]);
    recover.arg(cluster.path("r1"));
    run(recover).ok();
    assert!(cluster.path("r1-recovered/uploads/1.tgz").exists());
}
