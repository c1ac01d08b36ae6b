//! Batch scripts, sweep items and output files.

use std::os::unix::fs::{MetadataExt, PermissionsExt};

use proto::v1::{Attached, DesiredLease, JobBody};

use crate::fake_leader::{Leader, lease};
use crate::test_node::{TestNode, is_root};
use crate::tests;

tests![
    a_script_runs_with_its_shebang_and_arguments,
    output_is_redirected_to_the_requested_files,
    a_job_cannot_truncate_its_output_files,
    output_is_written_without_the_capabilities_of_root
];

/// A node that runs jobs as another user, if possible.
fn site() -> TestNode {
    TestNode::with("gpu1", if is_root() { &["as=nobody"] } else { &[] })
}

fn body(job_id: u64, argv: &[&str], attached: Attached) -> JobBody {
    let argv = argv.iter().map(|word| (*word).to_owned()).collect();
    JobBody { job_id, argv, attached: Some(attached), ..Default::default() }
}

async fn a_script_runs_with_its_shebang_and_arguments() {
    let leader = Leader::start().await;
    let mut site = site();
    site.start(&leader.addr);
    leader.registered(1).await;
    let script = "#!/bin/sh -u\necho \"$ARES_TASK_ITEM\"\nprintf '<%s>' \"$@\"\nexit 3\n".to_owned();
    let attached = Attached { script, items: "--lr 'x y'".into(), ..Default::default() };
    leader.set_body(body(601, &["job.sh", "a b"], attached));
    leader.grant("gpu1", DesiredLease { ranks: 2, world_size: 2, ..lease(601) }, &[]);
    assert_eq!(leader.exits(601).await[0].exit.as_ref().unwrap().code, 3);
    for rank in 0..2 {
        assert_eq!(site.log(601, rank), "--lr 'x y'\n<a b><--lr><x y>");
    }
    let file = site.dir.path().join("attempts/601/script/job.sh").metadata().unwrap();
    assert_eq!(file.permissions().mode() & 0o777, 0o500);
}

async fn output_is_redirected_to_the_requested_files() {
    let leader = Leader::start().await;
    let mut site = site();
    site.start(&leader.addr);
    leader.registered(1).await;
    let home = tempfile::tempdir().unwrap();
    std::fs::set_permissions(home.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
    let home = home.path().display();
    let says = ["sh", "-c", "echo out; echo err >&2"];
    let attached = Attached { stdout: format!("{home}/logs/%j.%t"), ..Default::default() };
    leader.set_body(body(611, &says, attached));
    leader.grant("gpu1", lease(611), &[]);
    leader.exits(611).await;
    let path = format!("{home}/logs/611.0");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "out\nerr\n");
    assert_eq!(site.log(611, 0), format!("ares: its output is in {path}\n"));
    if is_root() {
        assert_ne!(std::fs::metadata(&path).unwrap().uid(), 0, "it belongs to the job's user");
    }
    leader.grant("gpu1", DesiredLease { job_id: 611, attempt: 2, ..lease(612) }, &[]);
    leader.exits(612).await;
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "out\nerr\nout\nerr\n", "a later attempt adds to it");

    let attached = Attached { stdout: "/proc/none/x".into(), stderr: format!("{home}/err"), ..Default::default() };
    leader.set_body(body(613, &says, attached));
    leader.grant("gpu1", lease(613), &[]);
    let failed = leader.failure(613).await;
    assert!(failed.in_vain && !failed.node_fault && failed.why.contains("/proc/none/x"), "{failed:?}");

    leader.set_body(body(619, &says, Attached { stdout: "/dev/full".into(), ..Default::default() }));
    leader.grant("gpu1", lease(619), &[]);
    assert_eq!(leader.exits(619).await[0].exit.as_ref().unwrap().code, 1);
    assert!(site.log(619, 0).contains("out\n"), "the log has what the file lacks");
}

async fn a_job_cannot_truncate_its_output_files() {
    let leader = Leader::start().await;
    let mut site = site();
    site.start(&leader.addr);
    leader.registered(1).await;
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("keep");
    std::fs::write(&path, "old\n").unwrap();
    for (path, mode) in [(home.path(), 0o777), (path.as_path(), 0o666)] {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    }
    let opens = ["sh", "-c", "echo loss; echo warn >/dev/stderr; echo more >/dev/stdout; echo end"];
    let stdout = path.display().to_string();
    let both = Attached { stdout: stdout.clone(), appends: true, ..Default::default() };
    let apart = Attached { stderr: format!("{stdout}.err"), ..both.clone() };
    for (token, attached, wanted) in
        [(621, both, "old\nloss\nwarn\nmore\nend\n"), (622, apart, "old\nloss\nwarn\nmore\nend\nloss\nmore\nend\n")]
    {
        leader.set_body(body(token, &opens, attached));
        leader.grant("gpu1", lease(token), &[]);
        leader.exits(token).await;
        assert_eq!(std::fs::read_to_string(&path).unwrap(), wanted);
    }
    assert_eq!(std::fs::read_to_string(format!("{stdout}.err")).unwrap(), "warn\n");
}

/// The kernel clears the setuid bit of a file when an unprivileged process writes to it.
async fn output_is_written_without_the_capabilities_of_root() {
    let leader = Leader::start().await;
    let mut site = site();
    site.start(&leader.addr);
    let path = site.dir.path().join("shared.out");
    std::fs::write(&path, "").unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o4666)).unwrap();
    let attached = Attached { stdout: path.display().to_string(), appends: true, ..Default::default() };
    leader.set_body(body(631, &["echo", "out"], attached));
    leader.grant("gpu1", lease(631), &[]);
    leader.exits(631).await;
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "out\n");
    assert_eq!(path.metadata().unwrap().mode() & 0o7777, 0o666);
}
