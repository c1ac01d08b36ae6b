//! Containers of steps, with the options of pyxis. The job's own processes unpack the image and mount it in a user
//! namespace. Nothing here is privileged, so a container has no right that its job lacks.

mod cache;
mod credentials;
#[cfg(target_os = "linux")]
mod fake_root;
mod image;
#[cfg_attr(not(target_os = "linux"), allow(dead_code))]
mod image_config;
mod input_variables;
mod layers;
mod manifest;
#[cfg(target_os = "linux")]
mod namespace;
mod options;
mod registry;
pub mod standalone;
mod tool;

#[cfg(not(target_os = "linux"))]
mod namespace {
    pub fn create(_: &std::path::Path, _: &super::Options) -> std::io::Result<super::Entry> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    pub fn enter(_: &mut std::process::Command, _: &super::Entry) -> std::io::Result<()> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufReader};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use job_runtime::huge_pages;
use job_runtime::own_binary;
use job_runtime::variables::CONTAINERS_OFF;
use nix::unistd::{getegid, geteuid};
use serde::{Deserialize, Serialize};

use crate::frames;
use crate::node_process::{SUBCOMMAND, proc_dir};
use image::Rootfs;
pub use input_variables::with_input_variables;
pub use options::{Options, is_option, suits_agent};

/// A container on this node. All tasks of a step share its namespaces, as MPI's shared memory transports require.
pub struct Container {
    pub entry: Entry,
    _namespaces: Vec<File>,
    rootfs: Rootfs,
    save_to: Option<PathBuf>,
}

/// How to start a process in a container.
#[derive(Clone, Serialize, Deserialize)]
pub struct Entry {
    /// The user namespace, then the mount namespace.
    namespaces: [PathBuf; 2],
    workdir: PathBuf,
    /// Changes to the task's variables; `None` removes one.
    env: BTreeMap<String, Option<String>>,
    runs_entrypoint: bool,
    remaps_root: bool,
}

impl Container {
    pub fn start(options: &Options) -> io::Result<Self> {
        if std::env::var_os(CONTAINERS_OFF).is_some() {
            return Err(io::Error::other("containers are disabled on this node: its agent runs with --containers off"));
        }
        let rootfs = Rootfs::prepare(options)?;
        let options = &Options { mounts: rootfs.mounts(&options.mounts)?, ..options.clone() };
        // A child creates the namespaces, because this process still needs the node's files.
        let mut command = own_binary::command();
        command.args([SUBCOMMAND, "mount"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let (input, output) = child.stdin.as_ref().zip(child.stdout.as_mut()).ok_or(io::ErrorKind::BrokenPipe)?;
        frames::write(input, &(rootfs.path(), options), &[])?;
        let (created, _): (Result<Entry, String>, _) = frames::read(BufReader::new(output))?;
        let (mut entry, mut namespaces) = (created.map_err(io::Error::other)?, Vec::new());
        for path in &mut entry.namespaces {
            let namespace = File::open(&path)?;
            *path = proc_dir()?.join(format!("fd/{}", namespace.as_raw_fd()));
            namespaces.push(namespace);
        }
        child.wait()?;
        rootfs.remember_mounts(&options.mounts)?;
        Ok(Self { entry, _namespaces: namespaces, rootfs, save_to: options.save.clone() })
    }

    /// Carries out `--container-save`, if it was given.
    pub fn save(&self) -> io::Result<()> {
        self.save_to.as_ref().map_or(Ok(()), |file| self.rootfs.save(file))
    }
}

/// The uid and gid that tasks see as their own.
pub fn task_ids(container: Option<&Options>) -> (u32, u32) {
    if container.is_some_and(|options| options.remap_root) { (0, 0) } else { (geteuid().as_raw(), getegid().as_raw()) }
}

/// The child of [`Container::start`]. It keeps the namespaces alive until its input is closed.
pub fn mount() -> io::Result<()> {
    let ((root, options), _): ((PathBuf, Options), _) = frames::read(io::stdin().lock())?;
    frames::write(io::stdout(), &namespace::create(&root, &options).map_err(|error| error.to_string()), &[])?;
    io::copy(&mut io::stdin(), &mut io::sink()).map(drop)
}

/// For `ares doctor`: turns the empty directory `root` into a container, and checks that its programs could run.
pub fn probe(root: &Path) -> io::Result<()> {
    File::options().write(true).create_new(true).mode(0o700).open(root.join("program"))?;
    namespace::create(root, &Options::default())?;
    rustix::fs::access("/program", rustix::fs::Access::EXEC_OK)
        .map_err(|_| io::Error::other("the file system of the agent's directory is mounted with noexec"))
}

impl Entry {
    /// Like [`Command::new`], for a program in the container.
    pub fn command(&self, program: &OsStr) -> io::Result<Command> {
        let mut command = huge_pages::command(if self.runs_entrypoint { "/bin/sh".as_ref() } else { program });
        if self.runs_entrypoint {
            // The script changes to the image's directory, which --container-workdir overrides.
            command
                .args([image_config::RC, "/bin/sh", "-c", r#"cd "$0" && exec "$@""#])
                .arg(&self.workdir)
                .arg(program);
        }
        for (name, value) in &self.env {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        // Scripts for NVIDIA's PyTorch images rely on an Enroot hook that sets these.
        if self.env.contains_key("PYTORCH_VERSION") && std::env::var_os("SLURM_STEP_ID").is_some() {
            let names = [("RANK", "SLURM_PROCID"), ("LOCAL_RANK", "SLURM_LOCALID"), ("WORLD_SIZE", "SLURM_NTASKS")];
            let unset = names.into_iter().filter(|(name, _)| std::env::var_os(name).is_none());
            command.envs(unset.filter_map(|(name, source)| Some((name, std::env::var_os(source)?))));
            const THREADS: &str = "OMP_NUM_THREADS";
            let count = |name| std::env::var(name).ok()?.parse::<u32>().ok();
            let shares_node = count("SLURM_STEP_NUM_TASKS") > count("SLURM_STEP_NUM_NODES");
            if shares_node && !self.env.contains_key(THREADS) && std::env::var_os(THREADS).is_none() {
                command.env(THREADS, "1");
            }
        }
        namespace::enter(command.env("PWD", &self.workdir), self)?;
        Ok(command)
    }
}
