//! Scripts that travel with their jobs, job files, sweeps, and files for output.

use std::fs;
use std::path::Path;

use crate::harness::Cluster;
use crate::jobs::submission_context::{in_dir, piped};

#[test]
fn scripts_and_job_files_set_job_options_and_output_paths() {
    let cluster = Cluster::with_nodes();
    let here = cluster.path("project");
    fs::create_dir(&here).expect("a directory");
    let here = here.canonicalize().expect("it is there");
    scripts(&cluster, &here);
    scripts_from_elsewhere(&cluster, &here);
    job_files(&cluster, &here);
    sweeps(&cluster, &here);
    outputs(&cluster, &here);
    names(&cluster, &here);
    finds_ares(&cluster);
    written_for_slurm(&cluster, &here);
}

fn written_for_slurm(cluster: &Cluster, here: &Path) {
    write(here, "steps.sh", "#!/bin/sh\nsrun echo stepped\n");
    let links = here.join("links").display().to_string();
    cluster.ares(&["slurm-links", &links]).ok();
    let path = format!("{links}:/usr/bin:/bin");
    let with_links = |args: &[&str]| in_dir(cluster, here, args, &[("PATH", &path)]);
    with_links(&["submit", "--dry-run", "steps.sh"]).says(&["add --export PATH"]);
    let ran = with_links(&["run", "--export", "PATH", "steps.sh"]).ok().shows(&["stepped"]);
    assert!(!ran.err.contains("calls srun"), "{ran:?}");
}

/// The agent was started by its absolute path.
fn finds_ares(cluster: &Cluster) {
    let run = |command: &[&str]| cluster.ares(&[&["run", "-e", "PATH=/usr/bin:/bin", "--"], command].concat()).ok();
    run(&["ares", "--version"]).shows(&["ares "]);
    let path = run(&["sh", "-c", "ares show $ARES_JOB_ID >/dev/null && echo \"$PATH\""]).out;
    let last = path.trim_end().strip_prefix("/usr/bin:/bin:").expect("the job's own directories go first");
    let entries = fs::read_dir(last).expect("it is there").flatten();
    assert_eq!(entries.filter(|entry| entry.path().is_file()).count(), 1, "{path}");
}

fn write(here: &Path, name: &str, text: &str) {
    fs::write(here.join(name), text).expect("a file");
}

/// The id of a job that is submitted in this directory.
fn submitted(cluster: &Cluster, here: &Path, args: &[&str]) -> String {
    in_dir(cluster, here, &[&["submit"], args].concat(), &[]).ok().out.trim_end().to_owned()
}

fn scripts(cluster: &Cluster, here: &Path) {
    let script = "#!/bin/sh\n#ARES --gpus 2 -t 10m -J slurms # don't\n#ARES --env WHAT=lines\n\
                  echo \"$ARES_JOB_NAME $WHAT $1\"; pwd\n";
    write(here, "job.sh", script);
    let job = submitted(cluster, here, &["job.sh", "a b"]);
    fs::remove_file(here.join("job.sh")).expect("it is there");
    cluster.ares(&["wait", &job]).ok();
    let printed = format!("slurms lines a b\n{}\n", here.display());
    assert_eq!(cluster.ares(&["logs", &job]).ok().out, printed);
    let anew = cluster.ares(&["resubmit", &job]).ok().out.trim_end().to_owned();
    cluster.ares(&["wait", &anew]).ok();
    assert_eq!(cluster.ares(&["logs", &anew]).ok().out, printed, "its script came along");
    let shown = cluster.json(&["show", &job]);
    assert_eq!((&shown["limit_ms"], &shown["gpus_per_rank"]), (&600_000.into(), &2.into()), "{shown}");
    assert_eq!(cluster.ares(&["show", &job, "--script"]).ok().out, script);
    let again = format!("ares show {job} --script | ares submit --name slurms --gpus-per-node 2 ");
    cluster.ares(&["show", &job]).ok().shows(&["stored with the job", &again, " - 'a b'\n"]);

    write(here, "job.sh", script);
    let other = submitted(cluster, here, &["-J", "mine", "--gpus", "1", "-t", "1-12:00:00", "job.sh", "-x"]);
    let shown = cluster.json(&["show", &other]);
    assert_eq!((&shown["name"], &shown["command"][1]), (&"mine".into(), &"-x".into()), "{shown}");
    assert_eq!((&shown["limit_ms"], &shown["gpus_per_rank"]), (&129_600_000.into(), &1.into()), "{shown}");
    cluster.ares(&["wait", &other]).ok();
    let absent = in_dir(cluster, here, &["submit", "jb.sh"], &[]);
    absent.refused(3, &["there is no jb.sh in ", "nothing was submitted"]);
}

fn scripts_from_elsewhere(cluster: &Cluster, here: &Path) {
    let ran = piped(cluster, &["run", "-", "x"], b"#!/bin/sh\n#ARES -J piped\necho got $1 $ARES_JOB_NAME; exit 4\n");
    assert_eq!(ran.code(4).out, "got x piped\n");
    piped(cluster, &["submit", "-"], b"echo hello\n").refused(2, &["stdin does not start with an interpreter line"]);
    let text = "\u{feff}#!/bin/sh\r\necho from windows\r\n";
    let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(here.join("dos.sh"), bytes).expect("a file");
    assert_eq!(in_dir(cluster, here, &["run", "dos.sh"], &[]).ok().out, "from windows\n");
}

fn job_files(cluster: &Cluster, here: &Path) {
    write(here, "job.toml", "time-limit = \"1h\"\nenv = { CODE = 3 }\ncommand = [\"sh\", \"-c\", \"exit $CODE\"]\n");
    in_dir(cluster, here, &["run", "--file", "job.toml"], &[]).code(3).says(&["with a time limit of 1 h"]);
    in_dir(cluster, here, &["run", "--file", "job.toml", "-e", "CODE=5"], &[]).code(5);
    in_dir(cluster, here, &["run", "--file", "job.toml", "--", "true"], &[]).ok();
    write(here, "wrong.toml", "gpus = 1\ntime_limt = \"1h\"\n");
    in_dir(cluster, here, &["submit", "--file", "wrong.toml", "--", "true"], &[]).code(2).says(&[
        "wrong.toml, line 2, column 1: unknown key \"time_limt\". Did you mean time-limit?\n",
        "  2 | time_limt = \"1h\"\n    | ^^^^^^^^^\n",
    ]);
    write(here, "empty.toml", "gpus = 1\n");
    let nothing = in_dir(cluster, here, &["submit", "--file", "empty.toml"], &[]);
    nothing.refused(2, &["no command is given", "or in empty.toml: command = "]);
}

fn sweeps(cluster: &Cluster, here: &Path) {
    write(here, "params.txt", "--lr 0.1\r\n\r\n--lr 'a b'\r\n");
    let script = "echo \"$ARES_TASK_ITEM|$2\"";
    let sweep = submitted(cluster, here, &["--each-line", "params.txt", "--", "sh", "-c", script, "x"]);
    cluster.ares(&["wait", &sweep]).ok();
    assert_eq!(cluster.json(&["show", &sweep])["array"]["tasks"], 2);
    assert_eq!(cluster.ares(&["logs", &format!("{sweep}_1")]).ok().out, "--lr 'a b'|a b\n");
    assert_eq!(cluster.ares(&["show", &sweep, "--items"]).ok().out, "--lr 0.1\n--lr 'a b'\n");
    cluster.ares(&["show", &format!("{sweep}_0")]).ok().shows(&["Item       --lr 0.1\n"]);

    let lost = ["submit", "--dry-run", "--each-line", "params.txt", "--", "sh", "-c", "python3 -V"];
    in_dir(cluster, here, &lost, &[]).code(2);
    let braces = in_dir(cluster, here, &["submit", "--dry-run", "--each-line", "params.txt", "--", "echo", "{}"], &[]);
    assert!(braces.err.contains("Remove it") && !braces.err.contains("INDEX"), "{braces:?}");

    for (kib, has) in [(270, "has 270 KiB"), (600, "has 600 KiB"), (9_000, "has 9000 KiB")] {
        write(here, "long.txt", &format!("{}\n", "x".repeat(1_023)).repeat(kib));
        let long = in_dir(cluster, here, &["submit", "--each-line", "long.txt", "--", "echo"], &[]);
        long.code(2).says(&[has, "the limit is 256 KiB", "Split the file"]);
    }

    write(here, "params.json", "[{\"lr\": 1e-4, \"amp\": true}, \"a b\"]");
    let options = ["--from-json", "params.json", "--array", "0", "--", "sh", "-c", "echo \"$ARES_TASK_ITEM $*\"", "x"];
    let part = submitted(cluster, here, &options);
    cluster.ares(&["wait", &part]).ok();
    let logs = cluster.ares(&["logs", &format!("{part}_0")]).ok();
    assert_eq!(logs.out, "{\"lr\": 1e-4, \"amp\": true} --amp --lr=1e-4\n");
    assert_eq!(cluster.json(&["show", &part])["array"]["tasks"], 1);
    let beyond = ["submit", "--from-json", "params.json", "--array", "0-2", "--", "true"];
    in_dir(cluster, here, &beyond, &[])
        .refused(2, &["--array includes index 2, but the last index of params.json is 1"]);
}

fn outputs(cluster: &Cluster, here: &Path) {
    let options = ["--stdout", "out/%x-%j.txt", "-J", "n", "--", "sh", "-c", "echo out; echo err >&2"];
    let job = submitted(cluster, here, &options);
    cluster.ares(&["wait", &job]).ok();
    let path = here.join(format!("out/n-{job}.txt"));
    assert_eq!(fs::read_to_string(&path).expect("it was made"), "out\nerr\n");
    let logs = |words: &[&str]| cluster.ares(&[&["logs"], words].concat()).ok();
    assert_eq!(logs(&[&job]).out, "out\nerr\n");
    assert_eq!([logs(&["-n1", &job]).out, logs(&["--tail=3", &job]).out], ["err\n", "rr\n"]);
    let named = format!("ares: its output is in {} on ", path.display());
    fs::File::open(&path).and_then(|file| file.set_modified(std::time::UNIX_EPOCH)).expect("its time");
    cluster.ares(&["logs", &job]).refused(3, &[&named, "path predates the job"]);
    fs::remove_file(&path).expect("it is there");
    cluster.ares(&["logs", "-f", &job]).refused(3, &[&named, "cannot be read here: No such file"]);
    let array = submitted(cluster, here, &["--array", "0-1", "--stdout", "task-%a", "--", "echo", "out"]);
    cluster.ares(&["wait", &array]).ok();
    fs::remove_file(here.join("task-0")).expect("it is there");
    let rest = cluster.ares(&["logs", &array]).code(3).says(&[&format!("ares: {array}_0: its output is in ")]);
    assert_eq!(rest.out, format!("{array}_1: out\n"));
    write(here, "slurm.sh", "#!/bin/sh\n#SBATCH -o %j.out -e %j.err\necho out; echo err >&2\n");
    let job = submitted(cluster, here, &["slurm.sh"]);
    cluster.ares(&["wait", &job]).ok();
    let read = |end: &str| fs::read_to_string(here.join(format!("{job}.{end}"))).expect("it was made");
    assert_eq!((read("out"), read("err")), ("out\n".to_owned(), "err\n".to_owned()));
    assert_eq!(logs(&[&job]).says(&["Its stderr is in ", &format!("/{job}.err on ")]).out, "out\n");
    let gang = submitted(cluster, here, &["--nodes", "2", "--stdout", "gang", "--", "sh", "-c", "echo rank $RANK"]);
    cluster.ares(&["wait", &gang]).ok();
    logs(&["--all-ranks", &gang]).shows(&["0: rank 0\n", "1: rank 1\n"]);
    let unknown = in_dir(cluster, here, &["submit", "--stdout", "%q", "--", "true"], &[]);
    unknown.refused(2, &["--stdout \"%q\": %q is not a known placeholder", "%j"]);
}

/// A job is named after its script, and its processes find the name that they always had.
fn names(cluster: &Cluster, here: &Path) {
    write(here, "name.sh", "#!/bin/sh\necho $ARES_JOB_NAME\n");
    let job = submitted(cluster, here, &["--", "sh", "name.sh"]);
    cluster.ares(&["wait", &job]).ok();
    assert_eq!(cluster.json(&["show", &job])["name"], "name.sh");
    assert_eq!(cluster.ares(&["logs", &job]).ok().out, "sh\n");
    assert_eq!(in_dir(cluster, here, &["run", "name.sh"], &[]).ok().out, "name.sh\n");
}
