//! A node that lacks a job's directory or program, or cannot reach the gang's other nodes.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use proto::v1::{DesiredLease, JobBody, report_item::What};

use crate::fake_leader::{Leader, State, lease, reports_for};
use crate::test_node::{TestNode, is_root, until};
use crate::tests;

tests![
    a_job_is_declined_if_its_directory_or_program_is_missing,
    an_inaccessible_data_directory_is_reported_until_it_is_fixed,
    ranks_that_cannot_reach_rank_0_do_not_start,
];

async fn a_job_is_declined_if_its_directory_or_program_is_missing() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("gpu1");
    site.start(&leader.addr);
    leader.registered(1).await;
    leader.state().elsewhere = true;
    let home = tempfile::tempdir().unwrap();
    let (cwd, venv) = (home.path().join("ann").display().to_string(), home.path().join("venv").display().to_string());
    let body = |job_id, argv: &[&str]| {
        let argv = argv.iter().map(|word| (*word).to_owned()).collect();
        JobBody { job_id, argv, ..Default::default() }
    };
    let env = [("ARES_PATH_PREPEND".to_owned(), format!("{venv}/bin")), ("VIRTUAL_ENV".to_owned(), venv.clone())];
    let cases = [
        (JobBody { cwd: cwd.clone(), ..body(801, &["pwd"]) }, format!("directory {cwd}")),
        (body(802, &["no-such-program", "x"]), "program no-such-program".to_owned()),
        (JobBody { env: env.into(), ..body(803, &["true"]) }, format!("environment {venv}")),
    ];
    for (body, lacks) in cases {
        let token = body.job_id;
        leader.set_body(body);
        leader.grant("gpu1", lease(token), &[]);
        let failed = leader.failure(token).await;
        assert!(failed.node_fault && failed.lacks.as_ref() == Some(&lacks), "{failed:?}");
        assert!(failed.why.contains("on gpu1"), "{failed:?}");
        assert!(!site.rank_dir(token, 0).exists(), "nothing was started");
    }
    // The attempts were added to the fence file during preflight.
    let fence = || fs::read_to_string(site.dir.path().join("fence")).unwrap_or_default();
    let is_over = |text: String| text.contains("\"max_token\":803") && text.contains("\"live\":{}");
    until("the fence file drops what was given back", || is_over(fence())).await;
    let named = |state: &State| (state.remark.starts_with("LACKING: ") && state.remark.contains(&cwd)).then_some(());
    leader.until("operators are told", named).await;
    fs::create_dir(&cwd).unwrap();
    leader.registered(2).await;
    leader.set_body(JobBody { cwd: cwd.clone(), ..body(804, &["pwd"]) });
    leader.grant("gpu1", lease(804), &[]);
    leader.exits(804).await;
    assert_eq!(site.log(804, 0), format!("{cwd}\n"));
}

async fn an_inaccessible_data_directory_is_reported_until_it_is_fixed() {
    if !is_root() {
        eprintln!("SKIPPED: an_inaccessible_data_directory_is_reported_until_it_is_fixed: needs root");
        return;
    }
    let leader = Leader::start().await;
    let mut site = TestNode::with("gpu1", &["as=nobody"]);
    let dir = site.dir.path().to_owned();
    let set_mode = |mode| fs::set_permissions(&dir, Permissions::from_mode(mode)).unwrap();
    set_mode(0o700);
    site.start(&leader.addr);
    let unfit = leader.until("it is told", |state| Some(state.unfit.clone()).filter(|unfit| !unfit.is_empty())).await;
    assert!(unfit.starts_with("DIR_CLOSED: jobs run as nobody") && unfit.contains("chmod o+x"), "{unfit}");
    leader.grant("gpu1", lease(811), &["ls"]);
    let failed = leader.failure(811).await;
    assert!(failed.node_fault && failed.why.contains("cannot enter"), "{failed:?}");
    set_mode(0o711);
    leader.until("it is open", |state| (state.unfit == "OK").then_some(())).await;
    leader.grant("gpu1", lease(812), &["ls"]);
    assert_eq!(leader.exits(812).await[0].exit.as_ref().unwrap().code, 0);
}

async fn ranks_that_cannot_reach_rank_0_do_not_start() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("gpu2");
    site.start(&leader.addr);
    let half = DesiredLease { world_size: 2, nodes: 2, node_rank: 1, first_rank: 1, go: false, ..lease(821) };
    leader.grant("gpu2", half, &["echo", "ran"]);
    leader.until("Prepared", |state| reports_for(state, 821).next().cloned()).await;
    // Bound, so that no other test gets the port, but not listening.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = closed.local_addr().unwrap().port();
    leader.change("gpu2", |leases| {
        leases[0].go = true;
        leases[0].master_addr = "127.0.0.1".into();
        leases[0].master_port = port.into();
    });
    let failed = leader.failure(821).await;
    assert!(failed.unreached && failed.why.contains(&format!("127.0.0.1:{port}")), "{failed:?}");
    leader.until("operators are told", |state| state.remark.contains("could not reach").then_some(())).await;
    leader.change("gpu2", |leases| leases[0].stop = "LAUNCH".into());
    leader
        .until("Released", |state| reports_for(state, 821).find(|what| matches!(what, What::Released(_))).cloned())
        .await;
    assert_eq!(site.log(821, 0), "");
}
