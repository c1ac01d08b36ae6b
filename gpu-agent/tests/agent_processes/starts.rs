//! Where a job starts, what it reads, and what its ranks share.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use proto::v1::{self, DesiredLease, InputPiece, agent_logs_client::AgentLogsClient};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::basics::say;
use crate::fake_leader::{Leader, lease};
use crate::test_node::{AWAIT_RELEASE, TestNode, follow, is_alive, is_root, signal, until, with_argument, word};
use crate::tests;

tests![
    a_job_starts_in_its_submit_directory_or_fails,
    a_job_uses_the_submitters_virtual_environment_or_fails,
    client_input_is_requested_only_when_the_job_reads_stdin,
    stdin_closes_when_a_client_that_cannot_resume_disconnects,
    large_stdin_input_reaches_the_job_intact,
    ranks_on_one_node_share_a_pid_namespace,
    an_exiting_ranks_leftover_processes_are_killed_but_other_ranks_continue,
    killing_a_shim_kills_the_ranks_that_share_its_namespace,
    the_agents_files_are_private_to_its_user,
    a_node_with_an_ipv6_address_runs_jobs_and_serves_logs,
    gpu_indexes_fall_back_to_uuids_after_a_gpu_is_lost,
];

fn body(job_id: u64, script: &str) -> v1::JobBody {
    v1::JobBody { job_id, argv: ["sh", "-c", script].map(str::to_owned).to_vec(), ..Default::default() }
}

fn inode(dir: &Path) -> u64 {
    std::fs::metadata(dir).unwrap().ino()
}

async fn a_job_starts_in_its_submit_directory_or_fails() {
    let leader = Leader::start().await;
    let mut site = TestNode::with("gpu1", if is_root() { &["as=nobody"] } else { &[] });
    site.start(&leader.addr);
    leader.registered(1).await;
    let home = tempfile::tempdir().unwrap();
    std::fs::set_permissions(home.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let (open, closed, missing) = (home.path().join("open"), home.path().join("closed"), home.path().join("missing"));
    for (dir, mode) in [(&open, 0o755), (&closed, 0o000)] {
        std::fs::create_dir(dir).unwrap();
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(mode)).unwrap();
    }
    let cases = [
        (201, &open, inode(&open), None),
        (202, &open, inode(&open) + 1, Some("is not the directory that the job was submitted from")),
        (203, &missing, 77, Some("there is no")),
        (204, &closed, inode(&closed), Some("can't enter")),
    ];
    for (token, cwd, cwd_inode, why) in cases {
        if cwd == &closed && !is_root() {
            // The agent's own user owns it, and opens it within its user namespace.
            continue;
        }
        let cwd_text = cwd.display().to_string();
        leader.set_body(v1::JobBody { cwd: cwd_text.clone(), cwd_inode, ..body(token, "pwd; exit 3") });
        leader.grant("gpu1", DesiredLease { ranks: 2, world_size: 2, ..lease(token) }, &[]);
        let Some(why) = why else {
            assert_eq!(leader.exits(token).await[0].exit.as_ref().unwrap().code, 3);
            assert_eq!(site.log(token, 0), format!("{cwd_text}\n"));
            continue;
        };
        let failed = leader.failure(token).await;
        assert!(failed.in_vain && !failed.node_fault, "{failed:?}");
        assert!([why, &cwd_text, "gpu1", "--upload"].iter().all(|part| failed.why.contains(part)), "{failed:?}");
    }
}

async fn a_job_uses_the_submitters_virtual_environment_or_fails() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("gpu1");
    site.start(&leader.addr);
    leader.registered(1).await;
    let venv = tempfile::tempdir().unwrap();
    let bin = venv.path().join("bin");
    std::fs::create_dir(&bin).unwrap();
    std::fs::write(bin.join("train"), "#!/bin/sh\necho trained in $VIRTUAL_ENV\n").unwrap();
    std::fs::set_permissions(bin.join("train"), std::fs::Permissions::from_mode(0o755)).unwrap();
    let env = |dir: &Path| {
        let bin = dir.join("bin").display().to_string();
        [("VIRTUAL_ENV".to_owned(), dir.display().to_string()), ("ARES_PATH_PREPEND".to_owned(), bin)].into()
    };
    leader.set_body(v1::JobBody { argv: vec!["train".into()], env: env(venv.path()), ..body(211, "") });
    leader.grant("gpu1", lease(211), &[]);
    leader.exits(211).await;
    assert_eq!(site.log(211, 0), format!("trained in {}\n", venv.path().display()));
    std::os::unix::fs::symlink("/no/python3", bin.join("python3")).unwrap();
    for (token, dir) in [(212, Path::new("/no/venv")), (213, venv.path())] {
        leader.set_body(v1::JobBody { env: env(dir), ..body(token, "python3 -V") });
        leader.grant("gpu1", lease(token), &[]);
        let failed = leader.failure(token).await;
        assert!(failed.in_vain && !failed.node_fault && failed.why.contains(dir.to_str().unwrap()), "{failed:?}");
    }
}

struct Client {
    send: mpsc::Sender<InputPiece>,
    wanted: tonic::Streaming<v1::InputWanted>,
}

impl Client {
    async fn of(address: &str, token: u64) -> Result<Self, tonic::Status> {
        let (send, pieces) = mpsc::channel(4);
        send.send(InputPiece { token, ..Default::default() }).await.unwrap();
        let mut logs = AgentLogsClient::connect(format!("http://{address}")).await.unwrap();
        let wanted = logs.send_input(ReceiverStream::new(pieces)).await?.into_inner();
        Ok(Self { send, wanted })
    }

    async fn is_input_requested(&mut self) -> bool {
        self.wanted.message().await.unwrap().is_some()
    }

    async fn say(&self, text: &str) {
        self.send.send(InputPiece { data: text.as_bytes().to_vec().into(), ..Default::default() }).await.unwrap();
    }
}

async fn client_input_is_requested_only_when_the_job_reads_stdin() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    let go = site.dir.path().join("go");
    let script = format!(
        "echo up; until [ -e '{}' ]; do sleep 0.02; done; read a; echo \"<$a>\"; while read a; do echo \"[$a]\"; done; exit 4",
        go.display()
    );
    leader.set_body(v1::JobBody { input: true, ..body(221, &script) });
    // Sent before the attempt is there.
    let (address_too, coming) = (address.clone(), Duration::from_millis(100));
    let client = tokio::spawn(async move { Client::of(&address_too, 221).await });
    tokio::time::sleep(coming).await;
    leader.grant("n1", DesiredLease { ranks: 2, world_size: 2, ..lease(221) }, &[]);
    let mut client = client.await.unwrap().unwrap();
    site.until_log(221, 0, |log| log.contains("up")).await;
    let early = tokio::time::timeout(Duration::from_millis(300), client.is_input_requested()).await;
    assert!(early.is_err(), "the job has not waited for input yet");
    std::fs::write(go, "").unwrap();
    let refused = Client::of(&address, 221).await.err().unwrap();
    assert!(refused.message().contains("another client"), "{refused:?}");
    for (sent, heard) in [("one\n", "<one>"), ("two\nthree\n", "[three]")] {
        assert!(client.is_input_requested().await);
        client.say(sent).await;
        site.until_log(221, 0, |log| log.contains(heard)).await;
    }
    assert!(client.is_input_requested().await);
    client.say("").await;
    let exits = leader.exits(221).await;
    assert!(exits.iter().all(|exit| exit.exit.as_ref().unwrap().code == 4), "{exits:?}");
    assert_eq!(site.log(221, 0), "up\n<one>\n[two]\n[three]\n");
    assert_eq!(site.log(221, 1), "up\n<>\n", "rank 0 alone reads");
    assert!(!client.is_input_requested().await);
}

async fn stdin_closes_when_a_client_that_cannot_resume_disconnects() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    for token in [222, 223, 224] {
        leader.set_body(v1::JobBody { input: true, ..body(token, "cat; echo over") });
        leader.grant("n1", lease(token), &[]);
    }
    let mut gone = Client::of(&address, 222).await.unwrap();
    assert!(gone.is_input_requested().await);
    gone.say("half a li").await;
    site.until_log(222, 0, |log| log.contains("half")).await;
    drop(gone);
    site.until_log(222, 0, |log| log == "half a liover\n").await;
    let mut stays = Client::of(&address, 223).await.unwrap();
    assert!(stays.is_input_requested().await);
    leader.started(224).await;
    site.kill_agent();
    site.until_log(223, 0, |log| log == "over\n").await;
    // One that never waits for input leaves it to its client.
    site.start(&leader.addr);
    let address = leader.registered(2).await.machine.unwrap().address;
    leader.set_body(v1::JobBody { input: true, ..body(225, AWAIT_RELEASE) });
    leader.grant("n1", lease(225), &[]);
    leader.started(225).await;
    let mut unused = Client::of(&address, 225).await.unwrap();
    site.release(225);
    assert!(!unused.is_input_requested().await);
    // Unclaimed input has outlived the agent.
    let mut late = Client::of(&address, 224).await.unwrap();
    assert!(late.is_input_requested().await);
    late.say("").await;
    site.until_log(224, 0, |log| log == "over\n").await;
}

async fn large_stdin_input_reaches_the_job_intact() {
    const PIECES: usize = 100;
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    leader.set_body(v1::JobBody { input: true, ..body(229, "wc -c") });
    leader.grant("n1", lease(229), &[]);
    let mut client = Client::of(&address, 229).await.unwrap();
    let piece = "x".repeat(64 << 10);
    let began = Instant::now();
    for _ in 0..PIECES {
        assert!(client.is_input_requested().await);
        client.say(&piece).await;
    }
    println!("    {} KiB in {} ms", PIECES * 64, began.elapsed().as_millis());
    client.say("").await;
    leader.exits(229).await;
    assert_eq!(site.log(229, 0).trim(), (PIECES * piece.len()).to_string());
}

async fn a_node_with_an_ipv6_address_runs_jobs_and_serves_logs() {
    if std::net::TcpListener::bind("[::1]:0").is_err() {
        eprintln!("SKIPPED: a_node_with_an_ipv6_address_runs_jobs_and_serves_logs: there is no [::1] here");
        return;
    }
    let leader = Leader::start().await;
    let mut site = TestNode::with("n1", &["root", "listen=[::1]:0"]);
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    leader.grant("n1", lease(226), &["sh", "-c", "echo $MASTER_ADDR $JAX_COORDINATOR_ADDRESS"]);
    let port = leader.started(226).await;
    assert_eq!(follow(&address, 226, 0).await, format!("::1 [::1]:{port}\n"));
}

async fn gpu_indexes_fall_back_to_uuids_after_a_gpu_is_lost() {
    let leader = Leader::start().await;
    let mut site = TestNode::with("n1", &["root", "gpus=sim:hgx-h100"]);
    site.start(&leader.addr);
    let gpus = leader.registered(1).await.machine.unwrap().gpus;
    let two = [5, 2].map(|slot: usize| gpus[slot].uuid.clone());
    for (token, named) in [(227, "5,2".to_owned()), (228, two.join(","))] {
        leader.set_body(v1::JobBody { gpu_indexes: true, ..body(token, "echo $CUDA_VISIBLE_DEVICES") });
        let lease = DesiredLease { gpu_uuids: two.to_vec(), gpus_per_rank: 2, ..lease(token) };
        leader.grant("n1", lease, &[]);
        leader.exits(token).await;
        assert_eq!(site.log(token, 0), named + "\n");
        if token == 227 {
            say(&site, r#"{"do":"lost","gpu":0}"#);
            leader.until("the loss", |state| state.health.first().cloned()).await;
        }
    }
}

fn pair(token: u64) -> DesiredLease {
    DesiredLease { ranks: 2, world_size: 2, ..lease(token) }
}

/// Whether ranks are held together by PID namespaces here.
async fn has_namespaces(leader: &Leader, test: &str) -> bool {
    let has = leader.registered(1).await.machine.unwrap().kill == "pidns";
    if !has {
        eprintln!("SKIPPED: {test}: PID namespaces are not permitted here");
    }
    has
}

async fn ranks_on_one_node_share_a_pid_namespace() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    if !has_namespaces(&leader, "ranks_on_one_node_share_a_pid_namespace").await {
        return;
    }
    // Each writes its number where the other looks for it, and asks after the other's process.
    let script = "echo $$ > pid.$RANK; other=pid.$((1 - RANK)); until [ -s $other ]; do sleep 0.01; done; \
                  echo $(readlink /proc/self/ns/pid) $(cat pid.0 pid.1) $(tr '\\0' '\\n' < /proc/$(cat $other)/environ | grep ^RANK=); \
                  touch seen.$RANK; until [ -e seen.0 -a -e seen.1 ]; do sleep 0.01; done";
    leader.grant("n1", pair(231), &["sh", "-c", script]);
    let exits = leader.exits(231).await;
    assert!(exits.iter().all(|exit| exit.exit.as_ref().unwrap().code == 0), "{exits:?}");
    let (first, second) = (site.log(231, 0), site.log(231, 1));
    assert_eq!(first.replace("RANK=1", ""), second.replace("RANK=0", ""));
    assert!(first.ends_with("RANK=1\n"), "{first}");
    let own = std::fs::read_link("/proc/self/ns/pid").unwrap();
    assert!(!first.contains(own.to_str().unwrap()), "it is the attempt's own");
}

async fn an_exiting_ranks_leftover_processes_are_killed_but_other_ranks_continue() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    leader.registered(1).await;
    let (left, stays) = (word(2321), word(2322));
    let script = format!(
        "if [ $RANK = 0 ]; then setsid env -i sleep {left} & (while :; do setsid sleep {left} & sleep 0.002; done) & \
         sleep 0.1; exit 5; fi; \
         setsid sleep {stays} & sleep {stays}"
    );
    leader.grant("n1", DesiredLease { kill_grace_ms: 200, ..pair(232) }, &["sh", "-c", &script]);
    leader.started(232).await;
    until("rank 0 has ended", || site.rank_dir(232, 0).join("exit").exists()).await;
    assert_eq!(with_argument(&left), Vec::<i32>::new());
    until("rank 1 runs on", || with_argument(&stays).len() == 2).await;
    // An agent that starts again finds the rank that runs, and ends it.
    site.kill_agent();
    site.start(&leader.addr);
    let registered = leader.registered(2).await;
    assert_eq!(registered.running.iter().map(|part| part.token).collect::<Vec<_>>(), vec![232]);
    leader.change("n1", |leases| leases[0].stop = "CANCELLED".into());
    let exits = leader.exits(232).await;
    let mut causes: Vec<_> = exits.iter().map(|exit| (exit.rank, exit.cause.as_str())).collect();
    causes.sort_unstable();
    // Either agent may have reported the first exit.
    causes.dedup();
    assert_eq!(causes, [(0, "OWN"), (1, "STOPPED")]);
    assert_eq!(with_argument(&stays), Vec::<i32>::new());
}

async fn killing_a_shim_kills_the_ranks_that_share_its_namespace() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    if !has_namespaces(&leader, "killing_a_shim_kills_the_ranks_that_share_its_namespace").await {
        return;
    }
    let word = word(233);
    leader.grant("n1", pair(233), &["sh", "-c", &format!("setsid env -i sleep {word} & sleep {word}")]);
    leader.started(233).await;
    until("all four sleep", || with_argument(&word).len() == 4).await;
    let (first, second) = (site.shim(233, 0), site.shim(233, 1));
    // Stopped: it can't do the killing, only the kernel can.
    signal(site.agent_pid(), "STOP");
    signal(first.number, "KILL");
    until("the kernel kills them", || with_argument(&word).is_empty()).await;
    until("and the other shim", || !is_alive(second.number)).await;
    signal(site.agent_pid(), "CONT");
    assert_eq!(leader.registered(2).await.dead, vec![233]);
}

async fn the_agents_files_are_private_to_its_user() {
    let leader = Leader::start().await;
    let mut site = TestNode::with("n1", &["root", "gpus=sim:hgx-h100"]);
    // As an older agent left it.
    let machine = site.dir.path().join("machine");
    std::fs::write(&machine, "00112233445566778899aabbccddeeff").unwrap();
    std::fs::set_permissions(&machine, std::fs::Permissions::from_mode(0o644)).unwrap();
    site.start(&leader.addr);
    leader.grant("n1", lease(241), &["true"]);
    leader.exits(241).await;
    let mut open = Vec::new();
    let mut dirs = vec![site.dir.path().to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap().flatten() {
            // The agent may have renamed a temporary file meanwhile.
            let Ok(meta) = entry.metadata() else { continue };
            if meta.is_dir() && meta.mode() & 0o044 == 0 && meta.mode() & 0o011 != 0 {
                dirs.push(entry.path());
            } else if meta.mode() & 0o077 != 0 && !meta.is_symlink() && entry.file_name() != "spare" {
                open.push((entry.path(), format!("{:o}", meta.mode())));
            }
        }
    }
    assert!(open.is_empty(), "{open:?}");
}
