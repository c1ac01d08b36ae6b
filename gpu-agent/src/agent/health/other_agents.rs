//! Finds GPUs that jobs of another agent on this machine still use. That agent may be gone, for example after its
//! cluster was made anew, while its shims run on until their leases end. Such a GPU is not offered until then.
//!
//! A shim's command line names its directory, its GPUs and its agent: the kernel shows it to every user, and drops it with
//! the process. Any user can choose a command line, so it counts only if the process runs Ares under a trusted uid: that
//! of root, of this agent, or of the owner of its directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use job_runtime::own_binary::SELF_EXE;
use proto::v1;
use rustix::process::geteuid;
use tokio::sync::Notify;

use crate::agent::data_dir::attempts::read_foreign_record;
use crate::ipc::agent_tag::AgentTag;
use crate::ipc::record::{PROC, uid_of};
use crate::shim::PROCESS_NAME;
use crate::sys::SELF_FD_DIR;

/// Time between two checks.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// Another agent's attempt on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ForeignAttempt {
    /// The attempt's directory.
    dir: PathBuf,
    shims: BTreeSet<i32>,
    /// `None` = not known (an older shim whose records are gone): it may use any GPU.
    gpus: Option<Vec<String>>,
}

/// The other agents' attempts that use this agent's GPUs, and so why those are in use. Clones share them.
#[derive(Clone, Default)]
pub struct OtherAgents {
    /// This agent's GPUs, by UUID.
    ours: Arc<[String]>,
    known: Arc<Mutex<Vec<ForeignAttempt>>>,
}

impl OtherAgents {
    pub fn new(gpus: &[v1::GpuFacts]) -> Self {
        Self { ours: gpus.iter().map(|gpu| gpu.uuid.clone()).collect(), ..Self::default() }
    }

    /// Updates the list, and returns whether it changed. `own`: this agent's directory; `shim`: the program that runs
    /// as a shim.
    pub fn rescan(&self, own: &Path, shim: &Path) -> bool {
        let found = self.relevant(neighbours(Path::new(PROC), own, &name_of(shim)));
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        for neighbour in found.iter().filter(|found| !known.iter().any(|known| known.dir == found.dir)) {
            let gpus: Vec<&str> = self.ours.iter().map(String::as_str).filter(|gpu| neighbour.may_use(gpu)).collect();
            tracing::warn!(gpus = gpus.join(","), "not offered yet: {}", neighbour.words());
        }
        for neighbour in known.iter().filter(|known| !found.iter().any(|found| known.dir == found.dir)) {
            tracing::info!(dir = %neighbour.dir.display(), "another agent's job on this machine has ended");
        }
        let changed = *known != found;
        *known = found;
        changed
    }

    /// The neighbours that use a GPU of this agent.
    fn relevant(&self, mut found: Vec<ForeignAttempt>) -> Vec<ForeignAttempt> {
        found.retain(|neighbour| self.ours.iter().any(|gpu| neighbour.may_use(gpu)));
        found
    }

    pub fn use_of(&self, gpu: &str) -> Option<String> {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.iter().find(|neighbour| neighbour.may_use(gpu)).map(ForeignAttempt::words)
    }

    /// Runs for as long as the agent lives.
    pub async fn watch(self, own: PathBuf, shim: PathBuf, changed: Arc<Notify>) {
        loop {
            tokio::time::sleep(SCAN_INTERVAL).await;
            let (neighbours, own, shim) = (self.clone(), own.clone(), shim.clone());
            match tokio::task::spawn_blocking(move || neighbours.rescan(&own, &shim)).await {
                Ok(true) => changed.notify_one(),
                Ok(false) => {}
                Err(_) => return,
            }
        }
    }
}

impl ForeignAttempt {
    fn may_use(&self, gpu: &str) -> bool {
        self.gpus.as_ref().is_none_or(|gpus| gpus.iter().any(|used| used == gpu))
    }

    fn words(&self) -> String {
        let shims: Vec<String> = self.shims.iter().map(i32::to_string).collect();
        format!(
            "a job of another agent still uses it (in {}). If that agent is gone, wait for the job's lease to \
             expire, or run: kill {}",
            self.dir.display(),
            shims.join(" ")
        )
    }
}

fn neighbours(proc: &Path, own: &Path, name: &str) -> Vec<ForeignAttempt> {
    let tag = AgentTag::read(own);
    let mut found: BTreeMap<(PathBuf, Option<AgentTag>), ForeignAttempt> = BTreeMap::new();
    for Shim { pid, dir, gpus, agent } in shims(proc, own, name).into_iter().filter(|shim| !shim.belongs_to(own, tag)) {
        let gpus = gpus.or_else(|| read_foreign_record(&dir).ok().map(|kept| kept.live.gpus));
        let neighbour = ForeignAttempt { dir: dir.clone(), shims: BTreeSet::new(), gpus };
        found.entry((dir, agent)).or_insert(neighbour).shims.insert(pid);
    }
    found.into_values().collect()
}

/// Attempts of this agent whose shims are alive, whatever its directory `own` says of them, with their GPUs.
pub fn alive_in(own: &Path, shim: &Path) -> BTreeMap<u64, Vec<String>> {
    let tag = AgentTag::read(own);
    let all = shims(Path::new(PROC), own, &name_of(shim)).into_iter().filter(|shim| shim.belongs_to(own, tag));
    let token = |shim: &Shim| shim.dir.file_name()?.to_str()?.parse().ok();
    all.filter_map(|shim| Some((token(&shim)?, shim.gpus.unwrap_or_default()))).collect()
}

/// A shim on this machine, parsed from its command line.
#[derive(Debug, PartialEq, Eq)]
struct Shim {
    pid: i32,
    /// The attempt's directory.
    dir: PathBuf,
    gpus: Option<Vec<String>>,
    /// `None` for a shim of an earlier release.
    agent: Option<AgentTag>,
}

impl Shim {
    /// Whether the agent with this directory and tag started it. Without both tags, that directory must have the attempt.
    fn belongs_to(&self, own: &Path, tag: Option<AgentTag>) -> bool {
        self.dir.starts_with(own) && self.agent.zip(tag).map_or_else(|| self.dir.exists(), |(its, own)| its == own)
    }
}

/// `name`: the process name of older shims.
fn shims(proc: &Path, own: &Path, name: &str) -> Vec<Shim> {
    let is_trusted =
        |uid: u32| uid == 0 || uid == geteuid().as_raw() || own.metadata().is_ok_and(|dir| dir.uid() == uid);
    let is_shim_name = |comm: &str| comm == name || comm.as_bytes() == PROCESS_NAME.to_bytes();
    let shim = |process: fs::DirEntry| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        // Reading the command line of a process that hangs in the kernel may hang as well, so only shims are read.
        fs::read_to_string(process.path().join("comm")).ok().filter(|comm| is_shim_name(comm.trim_end()))?;
        if !is_trusted(uid_of(&process.path())?) || !runs_ares(&process.path()) {
            return None;
        }
        parse_shim(pid, &fs::read(process.path().join("cmdline")).ok()?)
    };
    fs::read_dir(proc).into_iter().flatten().flatten().filter_map(shim).collect()
}

/// Whether a process executes this program or another release of it. The uid alone does not tell: sudo becomes root
/// with its caller's command line. Files are compared by name, since an upgrade replaces them.
fn runs_ares(process: &Path) -> bool {
    const SETUID: u32 = 0o4000;
    let name = |exe: &Path| {
        let target = fs::read_link(exe)?;
        let name = target.file_name().unwrap_or_default().to_string_lossy();
        Ok::<_, io::Error>(name.trim_end_matches(" (deleted)").trim_start_matches("memfd:").to_owned())
    };
    let exe = process.join("exe");
    match name(&exe) {
        Ok(theirs) => {
            let is_named_so = theirs.starts_with("ares") || name(Path::new(SELF_EXE)).is_ok_and(|ours| ours == theirs);
            is_named_so && !exe.metadata().is_ok_and(|file| file.mode() & SETUID != 0)
        }
        // An unprivileged agent can't see the executables of root's shims, and must still keep off their GPUs.
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    }
}

/// The process name of shims of some earlier releases.
fn name_of(shim: &Path) -> String {
    let shim = if shim.starts_with(SELF_FD_DIR) { Path::new(SELF_EXE) } else { shim };
    shim.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// The attempt's directory as this shim knows it.
pub fn attempt_of(shim: i32) -> Option<PathBuf> {
    parse_shim(shim, &fs::read(Path::new(PROC).join(format!("{shim}/cmdline"))).ok()?).map(|shim| shim.dir)
}

/// Reads a shim's command line: `... shim [--awake] DIR [LIST]`, or `--together LOCK DIR LOCK DIR ... [LIST]`. LIST is the
/// [`last_argument`].
fn parse_shim(pid: i32, line: &[u8]) -> Option<Shim> {
    let words: Vec<String> =
        line.split(|byte| *byte == 0).map(|word| String::from_utf8_lossy(word).into_owned()).collect();
    let words = words.strip_suffix(&[String::new()]).unwrap_or(&words);
    let at = words.iter().position(|word| word == "shim")? + 1;
    let rank = words.iter().skip(at).position(|word| word.starts_with('/'))? + at;
    let attempt = Path::new(&words[rank]).parent()?;
    let is_one = attempt.parent()?.ends_with("attempts") && attempt.file_name()?.to_str()?.parse::<u64>().is_ok();
    // A rank's directory begins with a slash; it is the last argument of older shims, which name no GPUs.
    let list = words.last().filter(|last| !last.starts_with('/'));
    let is_gpu = |item: &&str| !item.is_empty() && *item != NONE && !item.starts_with(AGENT_PREFIX);
    let gpus = list.map(|list| list.split(',').filter(is_gpu).map(str::to_owned).collect());
    let agent = list.and_then(|list| list.rsplit_once(AGENT_PREFIX)?.1.parse().ok()).map(AgentTag);
    is_one.then(|| Shim { pid, dir: attempt.to_owned(), gpus, agent })
}

/// Stands for an empty list of GPUs in shims of earlier releases.
const NONE: &str = "none";
const AGENT_PREFIX: &str = "agent=";

/// The last argument of a shim: its GPUs and its agent. They share one list, which agents of earlier releases can read.
pub fn last_argument(agent: AgentTag, gpus: &[String]) -> String {
    [gpus, &[format!("{AGENT_PREFIX}{}", agent.0)]].concat().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_agents_jobs_are_reported_only_if_they_use_our_gpus() {
        let proc = tempfile::tempdir().unwrap();
        for (pid, gpus, uids, exe) in [
            ("11", "GPU-a,GPU-b", "0 0 0 0", "/opt/ares (deleted)"),
            ("12", "GPU-of-a-simulated-machine", "0 0 0 0", "/opt/ares"),
            ("13", "none", "0 0 0 0", "/opt/ares"),
            // These are not shims.
            ("14", "GPU-c", "54321 54321 54321 54321", "/opt/ares"),
            ("15", "GPU-c", "0 54321 0 54321", "/opt/ares"),
            ("16", "GPU-c", "0 0 0 0", "/opt/other"),
        ] {
            let process = proc.path().join(pid);
            fs::create_dir(&process).unwrap();
            fs::write(process.join("status"), format!("Uid:\t{uids}\n")).unwrap();
            std::os::unix::fs::symlink(exe, process.join("exe")).unwrap();
            fs::write(process.join("comm"), "ares\n").unwrap();
            fs::write(process.join("cmdline"), format!("ares\0shim\0/other/attempts/{pid}/0\0{gpus}\0")).unwrap();
        }
        let found = |gpus: &[&str]| {
            let facts = |uuid: &&str| v1::GpuFacts { uuid: (*uuid).to_owned(), ..Default::default() };
            let ours = OtherAgents::new(&gpus.iter().map(facts).collect::<Vec<_>>());
            let found = ours.relevant(neighbours(proc.path(), Path::new("/own"), "ares"));
            found.into_iter().flat_map(|neighbour| neighbour.shims).collect::<Vec<_>>()
        };
        assert_eq!(found(&["GPU-b", "GPU-c"]), [11]);
        assert!(found(&["GPU-c"]).is_empty() && found(&[]).is_empty());
    }

    fn parse(line: &str) -> Option<Shim> {
        parse_shim(1, format!("{line} ").replace(' ', "\0").as_bytes())
    }

    #[test]
    fn a_shim_at_the_agents_path_is_its_own_only_with_its_tag() {
        let own = tempfile::tempdir().unwrap();
        let attempt = own.path().join("attempts/7");
        let shim = |last: &str| parse(&format!("ares shim {}/0 {last}", attempt.display())).unwrap();
        let is_own = |last: &str| shim(last).belongs_to(own.path(), Some(AgentTag(1)));
        let of_other = last_argument(AgentTag(2), &["GPU-a".into()]);
        assert_eq!(shim(&of_other).gpus, Some(vec!["GPU-a".into()]));
        assert_eq!([&last_argument(AgentTag(1), &[]), &of_other, "GPU-a"].map(is_own), [true, false, false]);
        fs::create_dir_all(&attempt).unwrap();
        assert_eq!([&of_other, "GPU-a"].map(is_own), [false, true]);
    }

    #[test]
    fn the_attempt_and_gpus_are_parsed_from_a_shims_command_line() {
        let of = |line: &str| parse(line).map(|shim| (shim.dir, shim.gpus));
        let some = |gpus: &[&str]| {
            Some((PathBuf::from("/d/attempts/7"), Some(gpus.iter().map(|gpu| (*gpu).to_owned()).collect::<Vec<_>>())))
        };
        let older = Some((PathBuf::from("/d/attempts/7"), None));
        assert_eq!(of("/proc/self/exe shim /d/attempts/7/0 GPU-a,GPU-b"), some(&["GPU-a", "GPU-b"]));
        assert_eq!(of("/proc/self/exe shim --awake /d/attempts/7/0 none"), some(&[]));
        assert_eq!(of("/proc/self/exe shim /d/attempts/7/0"), older);
        assert_eq!(of("/proc/self/exe shim --together 9 /d/attempts/7/0 10 /d/attempts/7/1"), older);
        assert_eq!(of("/proc/self/exe shim --together 9 /d/attempts/7/0 10 /d/attempts/7/1 GPU-a"), some(&["GPU-a"]));
        assert_eq!(of("/proc/self/exe shim --probe pidns"), None);
        assert_eq!(of("/proc/self/exe agent --dir /d/attempts/7/0"), None);
    }
}
