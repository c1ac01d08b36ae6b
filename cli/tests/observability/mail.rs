//! Mail about jobs, with a script as the site's mail program.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;

use crate::harness::{Cluster, USER, run};

/// Writes each mail into a file of its own beside itself.
const PROGRAM: &str = r#"#!/bin/sh
{ printf '%s\n' "$#|$1|$2|$3|${ARES_CA-unset}"; cat; } >"$0.$$.part" && mv "$0.$$.part" "$0.$$.sent"
"#;

#[test]
fn the_leader_sends_each_mail_once_through_the_mail_program() {
    let dir = tempfile::tempdir().expect("a directory");
    let program = dir.path().join("the mail");
    fs::write(&program, PROGRAM).expect("a file");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("it is ours");
    let mut cluster = Cluster::founded(&["--bootstrap", "--mail-program", &program.display().to_string()]);
    cluster.agent("cores", &[]);
    let sent = || {
        let files = fs::read_dir(dir.path()).expect("it is there").flatten().map(|file| file.path());
        let files = files.filter(|path| path.extension().is_some_and(|end| end == "sent"));
        files.filter_map(|path| fs::read_to_string(path).ok()).collect::<Vec<_>>()
    };
    let name = "~!a $(b) 'c'";
    let options = ["--mail-type", "all", "--mail-user", "ada@example.org", "--name", name, "--retries", "1"];
    let failing = cluster.submit(&options, "exit 3");
    let quiet = cluster.submit(&["--mail-type", "FAIL"], "true");
    let script = cluster.path("sweep.sh");
    fs::write(&script, "#!/bin/sh\n#SBATCH --mail-type=END,REQUEUE -a 0-2 -o /dev/null\n").expect("a file");
    let mut sbatch = cluster.command(&["--parsable", &script.display().to_string()]);
    sbatch.arg0("sbatch");
    let batch = run(sbatch).ok().says(&["REQUEUE has no effect"]);
    assert!(!batch.err.contains("No mail"), "{batch:?}");
    cluster.until_state(&quiet, "SUCCEEDED");
    cluster.until("three mails are sent", |_| sent().len() >= 3);
    // Mails are sent in the order of their events.
    let last = cluster.submit(&["--mail-type", "END", "--hold", "--name", "last"], "true");
    cluster.ares(&["cancel", &last, "--reason", "~wrong data"]).ok();
    cluster.until("the last mail is sent", |_| sent().iter().any(|mail| mail.contains("(last) ended: CANCELLED")));
    let mails = sent();
    for (subject, to, text) in [
        (format!("job {failing} ({name}) began"), "ada@example.org", "Began"),
        (format!("job {failing} ({name}) ended: FAILED"), "ada@example.org", "exit code 3\nAttempts  2"),
        (format!("job {failing} ({name}) ended: FAILED"), "ada@example.org", "\nNode      cores: "),
        (format!("job {last} (last) ended: CANCELLED"), USER, "~wrong data"),
        (format!("array {} (sweep.sh) ended: SUCCEEDED", batch.out.trim()), USER, "3 SUCCEEDED"),
    ] {
        let head = format!("3|-s|Ares {subject}|{to}|unset\n");
        assert!(mails.iter().any(|mail| mail.starts_with(&head) && mail.contains(text)), "{head}{mails:?}");
    }
    assert!(mails.len() == 4 && !mails.concat().contains("\n~"), "{mails:?}");
    cluster
        .ares(&["show", &failing])
        .ok()
        .shows(&["at BEGIN, END, FAIL to ada@example.org", "--mail-user ada@example.org"]);
    cluster
        .ares(&["submit", "--mail-type=END", "--mail-user=-v", "--", "true"])
        .refused(2, &["--mail-user", "addresses"]);
    cluster.ares(&["submit", "--mail-type=SOON", "--", "true"]).misused(&["BEGIN, END"]);
}
