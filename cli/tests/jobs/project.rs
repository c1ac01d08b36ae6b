//! `ares.toml`, `--env-file`, resubmitting with options, and a job's default environment.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::harness::{Cluster, skipped};
use crate::jobs::interactive::Terminal;
use crate::jobs::submission_context::in_dir;

#[test]
fn project_file_defaults_apply_to_jobs_submitted_from_the_project() {
    let cluster = Cluster::with_nodes();
    fs::create_dir_all(cluster.path("project/src")).expect("a directory");
    let root = cluster.path("project").canonicalize().expect("the directory exists");
    python_script_imports_its_neighbour(&cluster, &root);
    torchrun_gets_defaults(&cluster, &root);
    resubmit_takes_options(&cluster, &root);
    defaults_apply_below_the_project(&cluster, &root);
    uploads_last_until_replaced(&cluster, &root);
    unsafe_project_files_are_refused(&cluster, &root);
}

fn write(dir: &Path, name: &str, text: &str) {
    fs::write(dir.join(name), text).expect("a file");
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn python_script_imports_its_neighbour(cluster: &Cluster, root: &Path) {
    write(root, "src/util.py", "VALUE = 42\n");
    write(root, "src/main.py", "#!/usr/bin/env python3\nimport util\nprint(util.VALUE)\n");
    assert_eq!(in_dir(cluster, root, &["run", "src/main.py"], &[]).ok().out, "42\n");
}

fn torchrun_gets_defaults(cluster: &Cluster, root: &Path) {
    let run = |flag: &str, line: &str| {
        let print = "echo $PET_NNODES/$PET_NODE_RANK/$((${PET_MASTER_PORT:-0} == MASTER_PORT))";
        write(root, "train.sh", &format!("#!/bin/sh\n: torchrun {flag} x.py\n{print}\n"));
        in_dir(cluster, root, &words(line), &[]).ok()
    };
    run("", "run -N 2 --all-ranks train.sh").shows(&["2/0/1", "2/1/1"]);
    assert_eq!(run("--standalone", "run -N 2 -- sh train.sh").out, "//0\n");
}

fn resubmit_takes_options(cluster: &Cluster, root: &Path) {
    let finished = |line: &str| {
        let id = in_dir(cluster, root, &words(line), &[]).ok().out.trim_end().to_owned();
        cluster.ares(&["wait", &id]).ok();
        id
    };
    write(root, "job.sh", "#!/bin/sh\necho $ARES_GPUS $BS $KEPT $ARES_LIMIT_MS $1\n");
    write(root, "items", "a\nb\n");
    let old = finished("submit --gpus-per-node 1 -t 1h -e BS=8 -e KEPT=yes --each-line items job.sh");
    let line = format!("resubmit {old}_1 --gpus 2 -e BS=4 --request-id again");
    let new = finished(&line);
    assert_eq!(cluster.ares(&["logs", &new]).ok().out, "2 4 yes 3600000 b\n");
    assert_eq!(finished(&line), new);
    cluster.ares(&["resubmit", &old, "--array", "0"]).refused(2, &["does not support --array"]);
}

fn defaults_apply_below_the_project(cluster: &Cluster, root: &Path) {
    let src = root.join("src");
    let run = |options: &str| {
        // A variable that the script reads by `$` would be passed anyway.
        let script = "echo $ARES_GPUS,$(printenv HF_TOKEN),$(printenv OTHER),$A,$B; pwd";
        let args = [words(options), vec!["--", "sh", "-c", script]].concat();
        in_dir(cluster, &src, &args, &[("HF_TOKEN", "hf_secret"), ("OTHER", "other")]).ok()
    };
    run("submit --dry-run").says(&["will not get your ", "Run ares init"]);
    in_dir(cluster, root, &["init"], &[]).ok();
    in_dir(cluster, root, &["init"], &[]).refused(5, &["already exists"]);
    let template = fs::read_to_string(root.join("ares.toml")).expect("init wrote it");
    write(root, "ares.toml", &format!("{template}gpus = 1\nenv-file = \".env\"\nenv = {{ B = \"project\" }}\n"));
    write(root, ".env", "\u{feff}A=dotenv\r\nB=dotenv\r\n");
    write(&src, "own.env", "A=own\nB=own\n");
    assert_eq!(run("run").out, format!("1,hf_secret,,dotenv,project\n{}\n", src.display()));
    let overridden = run("run --gpus 2 --export OTH* --env-file own.env -e A=flag");
    overridden.shows(&["2,hf_secret,other,flag,own\n"]);
    run("run --export none").shows(&["1,,,dotenv,project\n"]);
    run("run --no-project").shows(&["0,,,,\n"]);
    in_dir(cluster, &src, &words("submit --dry-run -N 2"), &[]).code(2).says(&["--gpus-per-node"]);
    run("submit --dry-run -N 2 --gpus-per-node 0");

    let id = run("submit --hold").out.trim_end().to_owned();
    for line in [format!("show {id}"), format!("show {id} -o json"), format!("get /jobs/{id}"), "audit".to_owned()] {
        let shown = cluster.ares(&words(&line)).ok();
        assert!(!shown.out.is_empty() && !shown.out.contains("hf_secret"), "{shown:?}");
    }
}

fn uploads_last_until_replaced(cluster: &Cluster, root: &Path) {
    let output = |line: &str| {
        let id = in_dir(cluster, root, &words(line), &[]).ok().out.trim_end().to_owned();
        cluster.ares(&["wait", &id]).ok();
        cluster.ares(&["logs", &id]).ok().out
    };
    write(root, "ares.toml", "upload = true\n");
    assert_eq!(output("submit src/main.py"), "42\n");
    write(root, "src/util.py", "VALUE = 430\n");
    assert_eq!(output("resubmit last --gpus 1"), "42\n");
    assert_eq!(output("resubmit last --upload"), "430\n");
    for verb in ["submit", "resubmit last"] {
        let line = format!("{verb} --dry-run --upload -- cat ../ares.toml");
        in_dir(cluster, &root.join("src"), &words(&line), &[]).ok().says(&["Would upload"]);
    }

    // An omitted .env would add a warning.
    fs::remove_file(root.join(".env")).expect("written earlier");
    for upload in ["--upload=.", "--upload="] {
        let mut submit = cluster.command(&words(&format!("submit {upload} -H --gpus 1 -t 1h -- python3 src/main.py")));
        submit.current_dir(root).env_remove("PYTHONPATH");
        let terminal = Terminal::start(submit);
        terminal.shows("For details: ares why ");
        assert_eq!(terminal.text().trim_end().lines().count(), 3, "{}", terminal.text());
    }
}

fn unsafe_project_files_are_refused(cluster: &Cluster, root: &Path) {
    let path = root.join("ares.toml");
    let preview = |mode| {
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect("a mode");
        in_dir(cluster, root, &words("submit --dry-run -- true"), &[])
    };
    write(root, "ares.toml", "gpu = 1\n");
    preview(0o644).code(2).says(&["ares.toml, line 1, column 1: unknown key"]);
    preview(0o666).refused(2, &["--no-project"]);
    in_dir(cluster, root, &words("submit --dry-run --no-project -- true"), &[]).ok();
    if std::os::unix::fs::chown(&path, Some(12_345), None).is_err() {
        return skipped("another user's ares.toml: needs root");
    }
    preview(0o644).refused(2, &["--no-project"]);
}
