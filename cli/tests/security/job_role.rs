//! An admin's job on a replica's host has only the user role, wherever in the job a command runs.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use super::accounts::{with, with_users};
use super::ports::{curl, installed};
use crate::harness::{Cluster, run, skipped};

const ALICE: u32 = 52_001;
/// Prints the exit codes of a user's call, an admin's call, and the creation of a token.
const CALLS: &str = r#"for call in queue 'people set bob admin' 'token create --expires 1h'; do
    env -u ARES_TOKEN_FILE "$0" $call >/dev/null 2>&1; printf '%s ' $?; done"#;
const AS_USER: &str = "0 4 4 ";

#[test]
fn an_admins_job_is_a_user_with_any_credential_and_her_shell_stays_an_admin() {
    if !fs::read_to_string("/proc/mounts").is_ok_and(|mounts| mounts.contains(" cgroup2 rw")) {
        return skipped("telling root's jobs from its shells needs a writable cgroup v2");
    }
    if installed(&["curl"]) {
        with_users(check_jobs);
    }
}

fn check_jobs(dir: &Path) {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    fs::set_permissions(cluster.path(""), Permissions::from_mode(0o755)).expect("it is ours");
    cluster.join();
    cluster.agent("node", &[]);
    cluster.ares(&["people", "set", "alice", "admin"]).ok();
    let binary = dir.join("ares").display().to_string();
    let output_of = |uid: u32, args: &[&str]| {
        let mut command = with(Command::new(&binary), &cluster.command(args));
        let name = if uid == 0 { "root" } else { "alice" };
        command.current_dir("/").env("USER", name).env("XDG_CACHE_HOME", "/var/empty").uid(uid).gid(uid);
        run(command).ok().out
    };
    let calls_after = |uid, prefix: &[&str]| output_of(uid, &[prefix, &["sh", "-c", CALLS, &binary]].concat());
    let token = format!("ARES_TOKEN={}", output_of(ALICE, &["token", "create", "--expires", "1h"]).trim());
    // A follower forwards the calls of local accounts.
    for server in &cluster.servers {
        let server = format!("ARES_SERVER={server}");
        assert_eq!(calls_after(ALICE, &["run", "-q", "--", "env", &server]), AS_USER);
        assert_eq!(calls_after(ALICE, &["run", "-q", "--", "env", &server, &token]), AS_USER);
    }
    assert_eq!(calls_after(0, &["run", "-q", "--"]), AS_USER);
    let srun = r#"ln -s "$0" srun && exec ./srun "$@""#;
    assert_eq!(calls_after(ALICE, &["run", "-q", "--", "sh", "-c", srun, &binary]), AS_USER);

    let job = output_of(ALICE, &["submit", "--env", &format!("PROGRAM={binary}"), "--", "sleep", "600"]);
    cluster.until_state(job.trim(), "RUNNING");
    assert_eq!(calls_after(ALICE, &["exec", job.trim(), "--"]), AS_USER);
    // Neither another source address nor a socket that is bound to a device hides the job.
    let url = format!("http://{}/v1/audit", cluster.servers[0]);
    let bearer = token.replace("ARES_TOKEN=", "Authorization: Bearer ");
    for interface in ["127.0.0.1", "127.0.0.9", "if!lo"] {
        let mut call = curl(&url, &["-H", &bearer, "--interface", interface]);
        let options: Vec<&str> = call.get_args().filter_map(|arg| arg.to_str()).collect();
        let response = output_of(ALICE, &[&["exec", job.trim(), "--", "curl"], &options[..]].concat());
        assert!(response.contains("ROLE_NEEDED"), "{interface}: {response}");
        if interface == "127.0.0.1" {
            call.uid(ALICE);
            run(call).shows(&[" 200 "]);
        }
    }
    output_of(ALICE, &["people", "set", "bob", "operator"]);
}
