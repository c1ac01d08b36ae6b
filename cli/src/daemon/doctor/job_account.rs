//! Checks that run under an ordinary account, as a job does. Root is exempt from the restrictions that they look for.

use std::os::unix::fs::fchown;
use std::os::unix::process::CommandExt;
use std::path::Path;

use client::job::parse_mount;
use gpu_agent::agent::containers::subprocess;
use gpu_agent::agent::launch::accounts::look_up;
use gpu_agent::ipc::record::User;
use job_runtime::own_binary::SELF_EXE;
use job_runtime::user_namespaces;

use super::{COMMAND_TIMEOUT, Finding, Host};

const NCCL_CONFIG: &str = "/etc/nccl.conf";

/// `None` = the caller's own.
pub(super) struct Account(Option<User>);

impl Account {
    /// Under root, the agent's `run-as` account, the user who ran sudo, or nobody.
    pub(super) fn choose(run_as: Option<String>) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            return Some(Self(None));
        }
        let mut names = [run_as, std::env::var("SUDO_USER").ok(), Some("nobody".to_owned())].into_iter().flatten();
        names.find_map(|name| look_up(&name).ok()?.filter(|user| user.uid != 0)).map(|user| Self(Some(user)))
    }

    fn name(&self) -> &str {
        self.0.as_ref().map_or("this account", |user| &user.name)
    }

    fn run(&self, program: &str, args: &[&str]) -> Result<String, String> {
        let mut command = subprocess::clean_command(program);
        if let Some(user) = &self.0 {
            // Without supplementary groups, which other users may lack.
            command.uid(user.uid).gid(user.gid);
        }
        subprocess::run(command.args(args).current_dir("/"), COMMAND_TIMEOUT, || true)
    }

    /// `test` is an operator of test(1), such as `-r`.
    fn can(&self, test: &str, path: &str) -> bool {
        self.run("test", &[test, path]).is_ok()
    }

    /// Creates an empty container in `dir`, with the code that srun uses.
    fn try_container(&self, dir: Option<&Path>) -> Result<String, String> {
        let prepare = || -> std::io::Result<_> {
            let root = dir.and_then(|dir| tempfile::tempdir_in(dir).ok()).map_or_else(tempfile::tempdir, Ok)?;
            if let Some(user) = &self.0 {
                // `dir` may belong to another user, who could swap the entry for a link.
                let flags = rustix::fs::OFlags::DIRECTORY | rustix::fs::OFlags::NOFOLLOW | rustix::fs::OFlags::CLOEXEC;
                fchown(
                    rustix::fs::open(root.path(), flags, rustix::fs::Mode::empty())?,
                    Some(user.uid),
                    Some(user.gid),
                )?;
            }
            Ok(root)
        };
        let root = prepare().map_err(|error| format!("cannot prepare a container: {error}"))?;
        self.run(SELF_EXE, &["slurm-step", "probe", &root.path().to_string_lossy()])
    }
}

pub(super) fn access(host: &Host, account: &Account, dir: Option<&Path>) -> Finding {
    let (name, mut problems) = (account.name(), Vec::new());
    let needed = dir.into_iter().flat_map(|dir| [dir.join("attempts"), dir.join("bin/ares")]);
    for path in needed.filter_map(|path| Some(path.canonicalize().ok()?.display().to_string())) {
        if !account.can("-x", &path) {
            problems
                .push((format!("{name} cannot use {path}"), format!("chmod o+x {path} and the directories above it")));
        }
    }
    for path in ["/tmp", "/dev/shm"].into_iter().filter(|path| !account.can("-w", path)) {
        problems.push((format!("{name} cannot write to {path}"), format!("sudo chmod 1777 {path}")));
    }
    if (host.run)("nvidia-smi -L").is_some()
        && let Err(why) = account.run("nvidia-smi", &["-L"])
    {
        problems.push((format!("{name} cannot list the GPUs: {why}"), "let all users open /dev/nvidia*".to_owned()));
    }
    Finding::of_problems(problems, format!("{name} can use what a job needs"))
}

pub(super) fn step_containers(host: &Host, account: &Account, dir: Option<&Path>) -> Finding {
    const GENERAL_FIX: &str =
        "allow unprivileged user namespaces, and let all users execute ares and files in the agent's directory";
    let (name, mut problems) = (account.name(), Vec::new());
    if let Err(why) = account.try_container(dir) {
        let fix = user_namespaces::remedy(host.root).unwrap_or_else(|| GENERAL_FIX.to_owned());
        problems.push((format!("{name} cannot start srun's containers: {why}"), fix));
    }
    let for_gpus = ("nvidia-container-cli", "GPUs", "nvidia-container-toolkit");
    let tools = [("unsquashfs", ".sqsh files", "squashfs-tools"), ("skopeo", "registry images", "skopeo")];
    for (tool, purpose, package) in
        tools.into_iter().chain(host.root.join("dev/nvidiactl").exists().then_some(for_gpus))
    {
        if account.run("sh", &["-c", "command -v \"$0\"", tool]).is_err() {
            problems.push((format!("{purpose} need {tool}"), format!("install {package}")));
        }
    }
    Finding::of_problems(problems, format!("{name} started a container as srun does"))
}

/// `mounts`: the agent's setting.
pub(super) fn mounts(host: &Host, account: &Account, mounts: &[String]) -> Finding {
    let mounts: Vec<_> = mounts.iter().filter_map(|text| parse_mount(text).ok()).collect();
    let mut problems = Vec::new();
    for source in mounts.iter().map(|mount| &mount.source).filter(|source| !account.can("-r", source)) {
        let fix = format!("make {source} readable, or remove it from mount in agent.toml");
        problems.push((format!("{} cannot read {source}", account.name()), fix));
    }
    if !host.read(&NCCL_CONFIG[1..]).is_empty() && !mounts.iter().any(|mount| mount.target == NCCL_CONFIG) {
        let fix = format!("add \"{NCCL_CONFIG}:ro\" and the files that it names to mount in agent.toml");
        problems.push((format!("containers do not get {NCCL_CONFIG}"), fix));
    }
    Finding::of_problems(problems, format!("{} for all containers", mounts.len()))
}
