//! Jobs in containers: those of a program that stands in for podman, and those of podman itself where it is installed.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use nix::mount::{MntFlags, MsFlags, umount2};
use proto::v1::report_item::What;
use proto::v1::{self, DesiredLease};

use crate::fake_leader::{Leader, lease, reports_for};
use crate::steps::{StepCaller, shell};
use crate::test_node::{TestNode, is_root, signal, until, with_argument, word};
use crate::tests;

tests![
    ranks_run_in_the_container_that_the_runtime_created,
    an_attached_script_runs_in_the_container_and_writes_output_on_the_node,
    a_missing_image_fails_the_job_but_a_flaky_pull_is_retried,
    an_image_pull_is_reported_and_cancelled_with_its_attempt,
    a_node_gets_its_containers_label_once_a_broken_runtime_is_repaired,
    a_restarted_agent_removes_leftover_containers,
    a_container_stops_with_its_last_rank_even_without_an_agent,
    a_step_runs_in_its_ranks_container,
    a_mount_target_is_resolved_with_the_users_permissions,
    a_nested_mount_stays_in_its_container,
    a_podman_job_keeps_its_user_limits_and_grace_period,
];

fn body(job_id: u64, image: &str, script: &str) -> v1::JobBody {
    let argv = ["sh", "-c", script].map(str::to_owned).to_vec();
    v1::JobBody { job_id, argv, image: image.to_owned(), ..Default::default() }
}

/// The program that the node's label names.
async fn labelled(leader: &Leader) -> String {
    let label = |request: &v1::RegisterRequest| request.machine.as_ref()?.labels.get("containers").cloned();
    leader.until("the label of containers", |state| state.registrations.iter().find_map(label)).await
}

async fn until_fetching(leader: &Leader, token: u64) {
    let is_fetching = |what: &What| matches!(what, What::Fetching(_)).then_some(());
    leader.until("Fetching", |state| reports_for(state, token).find_map(is_fetching)).await;
}

/// The directory of a program in place of podman.
struct FakePodman(tempfile::TempDir);

impl FakePodman {
    /// Reports a skip and returns `None` if containers cannot be created here.
    fn new(test: &str) -> Option<Self> {
        let can = Command::new("unshare").args(["--mount", "bash", "-c", "command -v pivot_root"]).output();
        if !is_root() || !can.is_ok_and(|output| output.status.success()) {
            eprintln!("SKIPPED: {test}: a test can't change its root here");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("bin/podman");
        fs::create_dir(dir.path().join("bin")).unwrap();
        fs::write(&program, include_str!("podman.sh")).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        Some(Self(dir))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn site(&self) -> TestNode {
        TestNode::with("n1", &["root", "containers=podman", &format!("path={}", self.path("bin").display())])
    }

    fn containers(&self) -> usize {
        fs::read_dir(self.path("containers")).map_or(0, Iterator::count)
    }
}

async fn a_node_gets_its_containers_label_once_a_broken_runtime_is_repaired() {
    let Some(podman) = FakePodman::new("a_node_gets_its_containers_label_once_a_broken_runtime_is_repaired") else {
        return;
    };
    let (leader, mut node) = (Leader::start().await, podman.site());
    fs::write(podman.path("broken"), "").unwrap();
    node.start(&leader.addr);
    leader.until("the reason", |state| state.remark.contains("podman: storage is not mounted").then_some(())).await;
    fs::remove_file(podman.path("broken")).unwrap();
    assert_eq!(labelled(&leader).await, "podman");
    leader.until("no warning", |state| (!state.remark.contains("podman")).then_some(())).await;

    node.kill_agent();
    fs::write(podman.path("slow"), "").unwrap();
    let before = leader.state().registrations.len();
    node.start(&leader.addr);
    assert_eq!(leader.registered(before + 1).await.machine.unwrap().labels["containers"], "podman");
    let attempt = lease(1_561);
    leader.set_body(body(attempt.job_id, "box", "cat /note"));
    leader.change("n1", |leases| leases.push(attempt));
    until_fetching(&leader, 1_561).await;
    fs::remove_file(podman.path("slow")).unwrap();
    leader.exits(1_561).await;
    assert_eq!(node.log(1_561, 0), "of the image\n");
}

async fn ranks_run_in_the_container_that_the_runtime_created() {
    let Some(stand) = FakePodman::new("ranks_run_in_the_container_that_the_runtime_created") else { return };
    let leader = Leader::start().await;
    let mut site = stand.site();
    site.start(&leader.addr);
    assert_eq!(labelled(&leader).await, "podman");
    let data = stand.path("data");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("set"), "seen\n").unwrap();
    let mount = |target: &str, read_only| v1::Mount {
        source: data.display().to_string(),
        target: target.to_owned(),
        read_only,
    };
    let script = "cat /note /data/set; echo $OF_IMAGE $LR $RANK; pwd
                  echo $RANK > /made/here/$RANK; echo > /data/new || echo closed; grep -c . /proc/1/comm";
    let of_image = v1::JobBody {
        mounts: vec![mount("/made/here", false), mount("/data", true)],
        container_env: [("LR".to_owned(), "0.1".to_owned())].into(),
        ..body(901, "r.example/any", script)
    };
    leader.set_body(of_image.clone());
    leader.grant("n1", DesiredLease { ranks: 2, world_size: 2, ..lease(901) }, &[]);
    let exits = leader.exits(901).await;
    assert!(exits.iter().all(|exit| exit.exit.as_ref().unwrap().code == 0), "{exits:?}");
    let work = site.dir.path().canonicalize().unwrap().join("attempts/901/work");
    for rank in 0..2 {
        let log = site.log(901, rank);
        assert!(log.starts_with(&format!("of the image\nseen\nyes 0.1 {rank}\n{}\n", work.display())), "{log}");
        assert!(log.ends_with("closed\n1\n"), "{log}");
        assert_eq!(fs::read_to_string(data.join(rank.to_string())).unwrap(), format!("{rank}\n"));
    }
    until_fetching(&leader, 901).await;
    until("its container is over", || stand.containers() == 0).await;

    // The next job looks up the tag again. The attempt starts in the requested directory.
    let of_image = v1::JobBody { workdir: "/usr".into(), ..of_image };
    leader.set_body(v1::JobBody { job_id: 902, ..of_image });
    leader.grant("n1", lease(902), &[]);
    leader.exits(902).await;
    assert!(site.log(902, 0).contains("\n/usr\n"));
    assert_eq!(fs::read_to_string(stand.path("pulls")).unwrap(), "r.example/any\n".repeat(2));
}

async fn an_attached_script_runs_in_the_container_and_writes_output_on_the_node() {
    let Some(stand) = FakePodman::new("an_attached_script_runs_in_the_container_and_writes_output_on_the_node") else {
        return;
    };
    let leader = Leader::start().await;
    let mut site = stand.site();
    site.start(&leader.addr);
    labelled(&leader).await;
    // The container shows neither: it has a /tmp of its own.
    let (out, shell) = (stand.path("logs/out"), stand.path("sh"));
    fs::copy("/bin/sh", &shell).unwrap();
    let run = |token: u64, script: String| {
        let attached = v1::Attached { script, stdout: out.display().to_string(), ..Default::default() };
        let argv = ["job.sh", "a"].map(str::to_owned).to_vec();
        leader.set_body(v1::JobBody { argv, attached: Some(attached), ..body(token, "r.example/any", "") });
        leader.grant("n1", lease(token), &[]);
    };
    run(916, "#!/bin/sh\ncat /note; echo \"$0 $1\"\n".into());
    assert_eq!(leader.exits(916).await[0].exit.as_ref().unwrap().code, 0);
    let script = site.dir.path().canonicalize().unwrap().join("attempts/916/script/job.sh");
    assert_eq!(fs::read_to_string(&out).unwrap(), format!("of the image\n{} a\n", script.display()));
    assert_eq!(site.log(916, 0), format!("ares: its output is in {}\n", out.display()));

    run(917, format!("#!{}\n", shell.display()));
    let failure = leader.failure(917).await;
    assert!(failure.in_vain && failure.why.contains("is not on image r.example/any"), "{failure:?}");
}

async fn a_missing_image_fails_the_job_but_a_flaky_pull_is_retried() {
    let Some(stand) = FakePodman::new("a_missing_image_fails_the_job_but_a_flaky_pull_is_retried") else { return };
    let leader = Leader::start().await;
    let mut site = stand.site();
    site.start(&leader.addr);
    labelled(&leader).await;
    let no_source = v1::Mount { source: "/no/such/place".into(), target: "/data".into(), read_only: false };
    for (wrong, expected) in [
        (body(930, "sif:/no/such.sif", "true"), "looks like a file"),
        (body(903, "r.example/missing:1", "true"), "image r.example/missing:1 can't be pulled"),
        (
            v1::JobBody { workdir: "/no/such/dir".into(), ..body(904, "r.example/any", "true") },
            "directory /no/such/dir",
        ),
        (
            v1::JobBody { mounts: vec![no_source], ..body(905, "r.example/any", "true") },
            "mount of /no/such/place on n1",
        ),
        (
            v1::JobBody { argv: vec!["no-such-command".into()], ..body(906, "r.example/any", "") },
            "on image r.example/any",
        ),
    ] {
        let token = wrong.job_id;
        leader.set_body(wrong);
        leader.grant("n1", lease(token), &[]);
        let failure = leader.failure(token).await;
        assert!(failure.in_vain && !failure.node_fault && failure.why.contains(expected), "{failure:?}");
    }
    leader.set_body(body(907, "r.example/flaky", "echo ran"));
    leader.grant("n1", lease(907), &[]);
    leader.exits(907).await;
    assert_eq!(site.log(907, 0), "ran\n");
}

async fn an_image_pull_is_reported_and_cancelled_with_its_attempt() {
    let Some(stand) = FakePodman::new("an_image_pull_is_reported_and_cancelled_with_its_attempt") else { return };
    let leader = Leader::start().await;
    let mut site = stand.site();
    site.start(&leader.addr);
    labelled(&leader).await;
    for token in [908, 909] {
        leader.set_body(body(token, "r.example/late", "echo ran"));
    }
    leader.grant("n1", lease(908), &[]);
    until_fetching(&leader, 908).await;
    until("it is pulled", || !with_argument("docker://r.example/late").is_empty()).await;
    // Other jobs run meanwhile.
    leader.grant("n1", lease(910), &["true"]);
    leader.exits(910).await;
    leader.change("n1", |leases| leases.retain(|lease| lease.token != 908));
    until("nothing pulls any more", || with_argument("docker://r.example/late").is_empty()).await;
    assert!(!site.rank_dir(908, 0).exists(), "it never started");

    leader.grant("n1", lease(909), &[]);
    until("it is pulled again", || !with_argument("docker://r.example/late").is_empty()).await;
    fs::write(stand.path("come"), "").unwrap();
    leader.exits(909).await;
    assert_eq!(site.log(909, 0), "ran\n");
}

async fn a_restarted_agent_removes_leftover_containers() {
    let Some(stand) = FakePodman::new("a_restarted_agent_removes_leftover_containers") else { return };
    let leader = Leader::start().await;
    let mut site = stand.site();
    site.start(&leader.addr);
    labelled(&leader).await;
    let word = word(911);
    leader.set_body(body(911, "r.example/any", &format!("sleep {word} & sleep {word}")));
    leader.grant("n1", lease(911), &[]);
    leader.started(911).await;
    until("both run", || with_argument(&word).len() >= 2).await;
    site.kill_agent();
    assert_eq!(stand.containers(), 1);
    signal(site.shim(911, 0).number, "KILL");
    until("the job ended with its shim", || with_argument(&word).is_empty()).await;
    site.start(&leader.addr);
    until("its container is over", || stand.containers() == 0).await;
}

async fn a_container_stops_with_its_last_rank_even_without_an_agent() {
    let Some(stand) = FakePodman::new("a_container_stops_with_its_last_rank_even_without_an_agent") else { return };
    let leader = Leader::start().await;
    let mut site = stand.site();
    site.start(&leader.addr);
    labelled(&leader).await;
    let machine = leader.registered(1).await.machine.unwrap().machine_id;
    let holders = |token: u64| with_argument(&format!("ares-{}-{token}", hex::encode(&machine)));
    let script = "echo up; until [ -e end$RANK ]; do sleep 0.02; done";
    for (token, ranks) in [(919, 2), (920, 1)] {
        leader.set_body(body(token, "r.example/any", script));
        leader.grant("n1", DesiredLease { ranks, world_size: ranks, ..lease(token) }, &[]);
        leader.started(token).await;
        for rank in 0..ranks {
            site.until_log(token, rank, |log| log.contains("up")).await;
        }
    }
    site.kill_agent();
    let end = |token: u64, rank: u32| {
        fs::write(site.dir.path().join(format!("attempts/{token}/work/end{rank}")), "").unwrap()
    };
    let first = site.shim(919, 0);
    end(919, 0);
    until("the first rank has ended", || !first.is_alive()).await;
    end(920, 0);
    until("the holder of the job that is over has ended", || holders(920).is_empty()).await;
    assert_eq!(holders(919).len(), 1, "one of its ranks runs");

    // Nothing on the disk tells of the container any more.
    let second = site.shim(919, 1);
    fs::remove_dir_all(site.dir.path()).unwrap();
    signal(second.number, "KILL");
    until("the other holder has ended", || holders(919).is_empty()).await;
}

async fn a_step_runs_in_its_ranks_container() {
    let Some(stand) = FakePodman::new("a_step_runs_in_its_ranks_container") else { return };
    let leader = Leader::start().await;
    let mut site = stand.site();
    site.start(&leader.addr);
    assert_eq!(labelled(&leader).await, "podman");
    let address = leader.registered(1).await.machine.unwrap().address;
    let data = stand.path("data");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("set"), "seen\n").unwrap();
    let source = data.display().to_string();
    let mounts = vec![v1::Mount { source, target: "/made/here".into(), read_only: false }];
    let script = "echo of the rank > /tmp/left; sleep 600";
    leader.set_body(v1::JobBody { mounts, ..body(918, "r.example/any", script) });
    leader.grant("n1", lease(918), &[]);
    leader.started(918).await;

    let script = "until [ -s /tmp/left ]; do sleep 0.05; done; cat /note /tmp/left; echo $OF_IMAGE; pwd; cat set";
    let start = v1::StepStart { cwd: "/made/here".into(), ..shell(script) };
    let mut talk = StepCaller::with(&address, 918, v1::step_call::What::Start(start)).await;
    assert_eq!(talk.code().await, 0, "{}", talk.output);
    assert_eq!(talk.output, "of the image\nof the rank\nyes\n/made/here\nseen\n");

    leader.change("n1", |leases| leases.iter_mut().for_each(|lease| lease.stop = "CANCELLED".into()));
    leader.exits(918).await;
    until("its container is over", || stand.containers() == 0).await;
}

async fn a_mount_target_is_resolved_with_the_users_permissions() {
    let Some(stand) = FakePodman::new("a_mount_target_is_resolved_with_the_users_permissions") else { return };
    let leader = Leader::start().await;
    let mut site = stand.site().and(&["as=nobody"]);
    site.start(&leader.addr);
    labelled(&leader).await;
    let data = site.dir.path().join("data");
    for (name, mode) in
        [("open/inner", 0o755), ("open", 0o755), ("closed/inner", 0o755), ("closed", 0o700), ("", 0o755)]
    {
        fs::create_dir_all(data.join(name)).unwrap();
        fs::set_permissions(data.join(name), fs::Permissions::from_mode(mode)).unwrap();
    }
    let mount =
        |target: &str| v1::Mount { source: data.display().to_string(), target: target.into(), read_only: false };
    for (token, target) in [(931, "/data/open/inner"), (932, "/data/closed/inner")] {
        let mounts = vec![mount("/data"), mount(target)];
        leader.set_body(v1::JobBody { mounts, ..body(token, "r.example/any", "ls /data/open/inner") });
        leader.grant("n1", lease(token), &[]);
    }
    leader.exits(931).await;
    assert_eq!(site.log(931, 0), "closed\nopen\n");
    let failure = leader.failure(932).await;
    assert!(!failure.node_fault && failure.why.contains("mount at /data/closed/inner"), "{failure:?}");
    until("the containers are over", || stand.containers() == 0).await;
}

/// A file system with shared propagation, as under systemd.
struct SharedMount(tempfile::TempDir);

impl SharedMount {
    fn create() -> Self {
        let shared = Self(tempfile::tempdir().unwrap());
        for flags in [MsFlags::empty(), MsFlags::MS_SHARED] {
            nix::mount::mount(Some("none"), shared.0.path(), Some("tmpfs"), flags, None::<&str>).unwrap();
        }
        shared
    }
}

impl Drop for SharedMount {
    fn drop(&mut self) {
        let _ = umount2(self.0.path(), MntFlags::MNT_DETACH);
    }
}

async fn a_nested_mount_stays_in_its_container() {
    let Some(podman) = FakePodman::new("a_nested_mount_stays_in_its_container") else { return };
    let shared = SharedMount::create();
    let data = shared.0.path();
    for name in ["full", "subset"] {
        fs::write(data.join(name), format!("{name}\n")).unwrap();
    }
    let (leader, mut node) = (Leader::start().await, podman.site().and(&["weak"]));
    node.start(&leader.addr);
    labelled(&leader).await;
    let mount = |source: &str, target: &str| v1::Mount {
        source: data.join(source).display().to_string(),
        target: target.into(),
        read_only: false,
    };
    let mounts = vec![mount("", "/data"), mount("subset", "/data/full")];
    leader.set_body(v1::JobBody { mounts, ..body(933, "r.example/any", "cat /data/full") });
    leader.grant("n1", lease(933), &[]);
    leader.exits(933).await;
    assert_eq!(node.log(933, 0), "subset\n");
    assert_eq!(fs::read_to_string(data.join("full")).unwrap(), "full\n");
    until("its container is removed", || podman.containers() == 0).await;
}

/// An image with a static busybox, in podman's own store.
struct Image(String);

impl Image {
    /// `None`: podman runs no containers here.
    fn import() -> Option<Self> {
        const MAKE: &str = r#"
            set -e; cd "$1"; mkdir -p root/bin root/etc root/tmp; chmod 1777 root/tmp
            cp "$(command -v busybox)" root/bin/busybox
            for name in sh id cat head tail sleep; do ln -s busybox root/bin/$name; done
            echo 'root:x:0:0::/:/bin/sh' > root/etc/passwd
            tar -C root -cf image.tar . && podman import --change 'ENV OF_IMAGE=yes' --change 'USER 4321' image.tar "$2"
            for options in '' --cgroup-manager=cgroupfs '--runtime=runc --cgroup-manager=cgroupfs'; do
                podman $options run --rm --network=host --ulimit=nofile=1024:1024 --ulimit=nproc=1024:1024 "$2" sh -c : && exit
            done; exit 1"#;
        let (dir, image) = (tempfile::tempdir().unwrap(), Self(format!("localhost/ares-test-{}", std::process::id())));
        let mut make = Command::new("sh");
        make.args(["-c", MAKE, "sh"]).arg(dir.path()).arg(&image.0).stdout(Stdio::null()).stderr(Stdio::null());
        (is_root() && make.status().is_ok_and(|status| status.success())).then_some(image)
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        let _ = Command::new("podman")
            .args(["rmi", "--force", &self.0])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
    }
}

async fn a_podman_job_keeps_its_user_limits_and_grace_period() {
    const NOBODY: u32 = 65_534;
    let Some(image) = Image::import() else {
        eprintln!(
            "SKIPPED: a_podman_job_keeps_its_user_limits_and_grace_period: needs root, and apt install podman runc busybox-static"
        );
        return;
    };
    let leader = Leader::start().await;
    let mut site = TestNode::with("n1", &["as=nobody", "containers=podman"]);
    site.start(&leader.addr);
    assert_eq!(labelled(&leader).await, "podman");
    let machine = leader.registered(1).await.machine.unwrap().machine_id;
    let grant = |token: u64, mem_limit_mib: u64, script: &str| {
        leader.set_body(body(token, &image.0, script));
        leader.grant("n1", DesiredLease { mem_limit_mib, ..lease(token) }, &[]);
    };

    grant(912, 0, "id -u; id -un; echo $OF_IMAGE $HOME; echo > made; test -e /usr/bin/env || echo another root");
    leader.exits(912).await;
    let work = site.dir.path().canonicalize().unwrap().join("attempts/912/work");
    assert_eq!(site.log(912, 0), format!("{NOBODY}\nnobody\nyes {}\nanother root\n", work.display()));
    assert_eq!(fs::metadata(work.join("made")).unwrap().uid(), NOBODY);

    grant(913, 64, "head -c 200000000 /dev/zero | tail | sleep 2");
    leader.exits(913).await;
    assert!(site.log(913, 0).contains("more memory than the 64 MiB of --mem"), "{}", site.log(913, 0));

    grant(914, 0, "trap 'echo saved; exit 0' TERM; echo up; while :; do sleep 0.05; done");
    site.until_log(914, 0, |log| log.contains("up")).await;
    leader.change("n1", |leases| leases.iter_mut().for_each(|lease| lease.stop = "CANCELLED".into()));
    leader.exits(914).await;
    let log = site.log(914, 0);
    assert!(log.ends_with("saved\n") && log.matches("saved").count() == 1, "{log}");

    let word = word(915);
    grant(915, 0, &format!("sleep {word} & sleep {word}"));
    leader.started(915).await;
    signal(site.shim(915, 0).number, "KILL");
    until("all ended with the shim", || with_argument(&word).is_empty()).await;
    for token in 912..=915 {
        let name = format!("ares-{}-{token}", hex::encode(&machine));
        until("its container is over", || with_argument(&name).is_empty()).await;
    }
}
