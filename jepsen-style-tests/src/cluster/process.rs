//! Builds the `ares` binary, and starts it in a machine's namespaces.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use test_cluster::process::Captured;
pub use test_cluster::process::Process;

use super::disk;
use super::network::Network;

/// The `ares` binary: ARES_BIN, or a fresh build in this program's profile and target directory. Cargo does not build
/// another package's binary for a test.
pub fn ares() -> &'static Path {
    static ARES: LazyLock<PathBuf> = LazyLock::new(|| match std::env::var_os("ARES_BIN") {
        Some(named) => named.into(),
        None => build(),
    });
    &ARES
}

fn build() -> PathBuf {
    let me = std::env::current_exe().expect("a program knows its own path");
    // target/PROFILE/deps/NAME of a test, target/PROFILE/examples/NAME of the long runs.
    let is_below = |dir: &Path| dir.ends_with("deps") || dir.ends_with("examples");
    let profile = me.ancestors().skip(1).find(|dir| !is_below(dir)).expect("it lies in a directory");
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // Cargo sets these for a test. ring's build script watches them, so they would rebuild it and all that depends on it.
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            cargo.env_remove(name);
        }
    }
    // Select the workspace, as `run` does, so that dependencies get the same features as in the tests' build.
    cargo.args(["build", "--workspace", "--bin", "ares"]).current_dir(env!("CARGO_MANIFEST_DIR"));
    cargo.arg("--target-dir").arg(profile.parent().expect("a target directory"));
    if profile.ends_with("release") {
        cargo.arg("--release");
    }
    let built = cargo.status().expect("cargo starts");
    assert!(built.success(), "the ares binary could not be built");
    profile.join("ares")
}

/// Where a process runs.
#[derive(Clone, Debug, Default)]
pub struct ProcessContext<'a> {
    /// A machine of a network; `None`: this one.
    pub network: Option<(&'a Network, &'a str)>,
    /// Disks of other machines, which the process must not see.
    pub hidden: Vec<&'a Path>,
}

impl ProcessContext<'_> {
    /// Starts `ares`, and appends its output to `log`.
    pub fn start(&self, args: &[&str], env: &[(String, String)], log: &Path) -> Process {
        let mut command = command(args);
        command.envs(env.iter().map(|(name, value)| (name, value)));
        Process::start_with(command, log, |command| {
            disk::without(&self.hidden, || match self.network {
                Some((network, name)) => network.spawn(name, command),
                None => command.spawn(),
            })
        })
    }
}

/// Runs `ares` to completion, and panics after `timeout`.
pub fn run(args: &[&str], timeout: Duration) -> Output {
    Captured::start(command(args)).output(timeout)
}

fn command(args: &[&str]) -> Command {
    let mut command = Command::new(ares());
    command.args(args).stdin(Stdio::null());
    command
}
