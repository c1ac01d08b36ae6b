//! Files that jobs leave in their work directories.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};

use gpu_agent::agent::data_dir::attempts::Attempts;
use gpu_agent::sys::processes::descendants;
use nix::mount::{MsFlags, mount, umount};
use proto::v1::agent_files_client::AgentFilesClient;
use proto::v1::{FetchFilesRequest, JobBody};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tonic::Code;

use crate::fake_leader::{Leader, lease};
use crate::test_node::{TestNode, is_root, signal, until};
use crate::tests;

tests![
    a_jobs_result_files_can_be_listed_and_fetched,
    fetch_handles_more_files_than_the_agents_descriptor_limit,
    fetch_reads_with_the_job_users_permissions,
    cleanup_keeps_other_users_files_and_mounts,
    the_fetch_worker_runs_unprivileged_with_a_memory_limit,
    a_fetch_worker_serves_only_its_own_account_again_and_then_exits,
    reading_a_jobs_file_is_size_limited_and_rejects_special_files
];

pub async fn fetch(
    address: &str,
    token: u64,
    path: &str,
    list: bool,
) -> Result<BTreeMap<String, Vec<u8>>, tonic::Status> {
    let mut files = AgentFilesClient::connect(format!("http://{address}")).await.unwrap();
    let request = FetchFilesRequest { token, path: path.as_bytes().to_vec().into(), list, ..Default::default() };
    let mut stream = files.fetch_files(request).await?.into_inner();
    let mut all = BTreeMap::new();
    let mut name = String::new();
    while let Some(piece) = stream.message().await? {
        if !piece.left_out.is_empty() {
            continue;
        }
        if let Some(file) = piece.file {
            name = String::from_utf8(file.path.to_vec()).unwrap();
            all.insert(name.clone(), if list { file.size.to_string().into_bytes() } else { Vec::new() });
        }
        all.get_mut(&name).unwrap().extend(piece.data);
    }
    Ok(all)
}

async fn a_jobs_result_files_can_be_listed_and_fetched() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("gpu1");
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    let script = "mkdir -p out/deep; printf model > model.pt; head -c 700000 /dev/zero > out/deep/big; ln -s ../../part up; \
                  ln -s . out/round; mkfifo pipe";
    leader.set_body(JobBody {
        job_id: 701,
        argv: ["sh", "-c", script].map(str::to_owned).to_vec(),
        ..Default::default()
    });
    leader.grant("gpu1", lease(701), &[]);
    leader.exits(701).await;
    let listed = fetch(&address, 701, "", true).await.unwrap();
    let wanted = [("model.pt", "5"), ("out/deep/big", "700000")];
    assert_eq!(listed, wanted.map(|(name, size)| (name.to_owned(), size.as_bytes().to_vec())).into());
    assert_eq!(fetch(&address, 701, "model.pt", false).await.unwrap()["model.pt"], b"model");
    let dir = fetch(&address, 701, "out", false).await.unwrap();
    assert_eq!((dir.len(), dir["out/deep/big"].len()), (1, 700_000));
    for (path, code) in [
        ("up", Code::InvalidArgument),
        ("../part", Code::InvalidArgument),
        ("none", Code::NotFound),
        ("pipe", Code::InvalidArgument),
    ] {
        assert_eq!(fetch(&address, 701, path, false).await.unwrap_err().code(), code, "{path}");
    }
    site.kill_agent();
    let mut site = site.and(&["keep=50"]);
    site.start(&leader.addr);
    let address = leader.registered(2).await.machine.unwrap().address;
    leader.until("the attempt goes by its age", |_| (!site.rank_dir(701, 0).exists()).then_some(())).await;
    let gone = fetch(&address, 701, "", true).await.unwrap_err();
    assert!(gone.code() == Code::NotFound && gone.message().contains("removed on"), "{gone:?}");
}

async fn fetch_handles_more_files_than_the_agents_descriptor_limit() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("gpu1");
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    leader.grant("gpu1", lease(702), &["sh", "-c", "seq 400 | xargs touch"]);
    leader.exits(702).await;
    let limit = Rlimit { current: Some(200), maximum: Some(200) };
    prlimit(Pid::from_raw(site.agent_pid()), Resource::Nofile, limit).unwrap();
    assert_eq!(fetch(&address, 702, "", false).await.unwrap().len(), 400);
}

async fn fetch_reads_with_the_job_users_permissions() {
    if !is_root() {
        return eprintln!("SKIPPED: fetch_reads_with_the_job_users_permissions: needs root");
    }
    let leader = Leader::start().await;
    let mut site = TestNode::with("gpu1", &["as=nobody"]);
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    leader.grant("gpu1", lease(703), &["sh", "-c", "umask 077; printf model > own"]);
    leader.exits(703).await;
    let attempt = site.dir.path().join("attempts/703");
    // The sync follows the exit report. Before it, the empty record below would mean a power cut.
    until("its results are synced", || attempt.join("synced").exists()).await;
    let foreign = attempt.join("work/foreign");
    fs::write(&foreign, "private").unwrap();
    chown(&foreign, Some(0), Some(0)).unwrap();
    fs::set_permissions(&foreign, Permissions::from_mode(0o640)).unwrap();
    for is_recorded in [true, false] {
        if !is_recorded {
            // The account is then the directory's owner, as for attempts of release 0.2.0.
            fs::write(attempt.join("part"), "").unwrap();
        }
        assert_eq!(fetch(&address, 703, "own", false).await.unwrap()["own"], b"model");
        assert_eq!(fetch(&address, 703, "", true).await.unwrap().len(), 2);
        for path in ["foreign", ""] {
            let refused = fetch(&address, 703, path, false).await.unwrap_err();
            assert!(refused.message().contains("foreign can't be read: Permission denied"), "{refused:?}");
        }
    }
    leader.grant("gpu1", lease(704), &["true"]);
    leader.exits(704).await;
}

/// Runs a script to its end as `nobody`. Returns the agent's address too.
async fn run_as_nobody(test: &str, token: u64, script: &str) -> Option<(Leader, TestNode, String)> {
    if !is_root() {
        eprintln!("SKIPPED: {test}: needs root");
        return None;
    }
    let (leader, mut site) = (Leader::start().await, TestNode::with("gpu1", &["as=nobody"]));
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    leader.grant("gpu1", lease(token), &["sh", "-c", script]);
    leader.exits(token).await;
    Some((leader, site, address))
}

async fn cleanup_keeps_other_users_files_and_mounts() {
    let (test, script) =
        ("cleanup_keeps_other_users_files_and_mounts", "mkdir -p a/b mount z; touch a/b/f z/f; chmod 0 a");
    let Some((leader, mut site, _)) = run_as_nobody(test, 705, script).await else { return };
    site.kill_agent();
    let (attempts, data) = (site.dir.path().join("attempts"), tempfile::tempdir().unwrap());
    let work = attempts.join("705/work");
    fs::create_dir(work.join("foreign")).unwrap();
    fs::write(work.join("foreign/thesis"), "").unwrap();
    fs::write(data.path().join("set"), "").unwrap();
    fs::set_permissions(data.path(), Permissions::from_mode(0o777)).unwrap();
    // As after a removal that release 0.3.0 began.
    chown(&work, Some(0), None).unwrap();
    if let Err(error) = mount(Some(data.path()), &work.join("mount"), None::<&str>, MsFlags::MS_BIND, None::<&str>) {
        return eprintln!("SKIPPED: {test}: needs to mount: {error}");
    }
    let mut site = site.and(&["keep=50"]);
    site.start(&leader.addr);
    until("the attempt is removed", || !attempts.join("705").exists()).await;
    let mut paths = fs::read_dir(&attempts).unwrap().map(|entry| entry.unwrap().path());
    let trash = paths.find(|path| path.extension().is_some_and(|it| it == "trash")).unwrap();
    until("the job's own files are deleted", || !trash.join("a").exists() && !trash.join("z").exists()).await;
    until("the worker has exited", || worker(&site, "delete").is_none()).await;
    umount(&trash.join("mount")).unwrap();
    assert!(trash.join("foreign/thesis").exists() && data.path().join("set").exists());

    fs::remove_file(trash.join("foreign/thesis")).unwrap();
    site.kill_agent();
    site.start(&leader.addr);
    until("the next agent deletes the rest", || !trash.exists()).await;
}

fn worker(site: &TestNode, operation: &str) -> Option<i32> {
    let arguments = |pid: &i32| fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    descendants(site.agent_pid()).into_iter().find(|pid| arguments(pid).ends_with(&format!("--worker\0{operation}\0")))
}

async fn a_fetch_worker_serves_only_its_own_account_again_and_then_exits() {
    let test = "a_fetch_worker_serves_only_its_own_account_again_and_then_exits";
    let Some((leader, site, address)) = run_as_nobody(test, 710, "umask 077; printf 710 >own").await else { return };
    for token in [711, 712] {
        leader.grant("gpu1", lease(token), &["sh", "-c", &format!("umask 077; printf {token} >own")]);
        leader.exits(token).await;
    }
    for (token, uid) in [(710, 65_534), (711, 65_534), (712, 12_345)] {
        let attempt = site.dir.path().join(format!("attempts/{token}"));
        until("its results are synced", || attempt.join("synced").exists()).await;
        // Without a record, the account is the directory's owner.
        fs::write(attempt.join("part"), "").unwrap();
        for path in ["work", "work/own"] {
            chown(attempt.join(path), Some(uid), Some(uid)).unwrap();
        }
    }
    for token in [710, 711, 712, 710, 712, 711] {
        assert_eq!(fetch(&address, token, "own", false).await.unwrap()["own"], token.to_string().as_bytes());
        assert_eq!(fetch(&address, token, "none", false).await.unwrap_err().code(), Code::NotFound);
    }
    until("the workers have exited", || worker(&site, "fetch").is_none()).await;
}

async fn the_fetch_worker_runs_unprivileged_with_a_memory_limit() {
    let test = "the_fetch_worker_runs_unprivileged_with_a_memory_limit";
    let Some((_leader, site, address)) = run_as_nobody(test, 706, "truncate -s 1G large").await else { return };
    let mut files = AgentFilesClient::connect(format!("http://{address}")).await.unwrap();
    let mut stream =
        files.fetch_files(FetchFilesRequest { token: 706, ..Default::default() }).await.unwrap().into_inner();
    stream.message().await.unwrap();
    let pid = worker(&site, "fetch").unwrap();
    let text = ["status", "limits"].map(|name| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap()).concat();
    let numbers = |key: &str| -> Vec<u64> {
        let line = text.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        line.split_whitespace().filter_map(|word| word.parse().ok()).collect()
    };
    assert_eq!(numbers("Uid:"), [65_534; 4]);
    assert_eq!(numbers("CapPrm:"), [0]);
    assert!(numbers("VmData:")[0] << 10 < numbers("Max data size")[1] / 2, "{text}");
    signal(pid, "STOP");
    assert_eq!(fetch(&address, 706, "", true).await.unwrap().len(), 1);
    signal(pid, "KILL");
    while let Ok(piece) = stream.message().await {
        assert!(piece.is_some(), "a truncated download must not succeed");
    }
}

async fn reading_a_jobs_file_is_size_limited_and_rejects_special_files() {
    let script = "printf abcdef >text; truncate -s 1G large; mkfifo pipe; ln -s text link";
    let Some((_leader, site, _)) =
        run_as_nobody("reading_a_jobs_file_is_size_limited_and_rejects_special_files", 707, script).await
    else {
        return;
    };
    let attempts = Attempts::open(site.dir.path()).unwrap();
    let path = |name: &str| attempts.work(707).join(name);
    assert_eq!(attempts.read_file(707, path("text"), 2).await.unwrap(), b"ab");
    for name in ["pipe", "link", "../part", "missing"] {
        assert!(attempts.read_file(707, path(name), 2).await.is_err(), "{name}");
    }
    assert_eq!(attempts.read_file(707, path("large"), u64::MAX).await.unwrap().len(), 1 << 20);
}
