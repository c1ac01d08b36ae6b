//! Files that jobs leave in their work directories.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};

use proto::v1::agent_files_client::AgentFilesClient;
use proto::v1::{FetchFilesRequest, JobBody};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tonic::Code;

use crate::fake_leader::{Leader, lease};
use crate::test_node::{TestNode, is_root};
use crate::tests;

tests![
    what_a_job_left_is_listed_and_fetched,
    fetch_sends_more_files_than_the_agent_may_open,
    fetch_reads_with_the_rights_of_the_job
];

pub async fn fetch(
    address: &str,
    token: u64,
    path: &str,
    list: bool,
) -> Result<BTreeMap<String, Vec<u8>>, tonic::Status> {
    let mut files = AgentFilesClient::connect(format!("http://{address}")).await.unwrap();
    let request = FetchFilesRequest { token, path: path.as_bytes().to_vec().into(), list, permit: None };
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

async fn what_a_job_left_is_listed_and_fetched() {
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

async fn fetch_sends_more_files_than_the_agent_may_open() {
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

async fn fetch_reads_with_the_rights_of_the_job() {
    if !is_root() {
        return eprintln!("SKIPPED: fetch_reads_with_the_rights_of_the_job: needs root");
    }
    let leader = Leader::start().await;
    let mut site = TestNode::with("gpu1", &["as=nobody"]);
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    leader.grant("gpu1", lease(703), &["sh", "-c", "umask 077; printf model > own"]);
    leader.exits(703).await;
    let attempt = site.dir.path().join("attempts/703");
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
