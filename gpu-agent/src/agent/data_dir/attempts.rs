//! The directories of attempts: `attempts/TOKEN/` holds `part` (the attempt's record), `work/` (its working directory
//! if the job names none), in a secure cluster `pass`, `script/` with a script that came with the job, `private/tmp/`
//! with its own temporary directories, and one directory for each rank, shared with its shim.
//! [`super::retention`] decides how long they stay; `attempts/removed` has a line for each one that was removed, and
//! `attempts/cas` tells older jobs of the cluster's present CA. An attempt that left nothing becomes one packed file.
//!
//! Only the agent can change these directories, but for `work`, `private/tmp` and all below them: there a job may put links anywhere.
//! No account but the job's can enter its attempt's directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, chown, fchown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use job_runtime::atomic_file::{self, Durability};
use job_runtime::ca_rotation::CAS;
use job_runtime::variables::REPLICAS_FILE;
use proto::v1::DesiredLease;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use trust::Ca;

use super::fence::FenceEntry;
use super::gpu_history::History;
use super::path_support::PathSupport;
use super::results::SYNCED;
use super::retention::{EndedAttempt, RemovalReason};
use crate::agent::core::inspection::Inspection;
use crate::agent::core::part::RankState;
use crate::agent::health::site_checks::JobDetails;
use crate::agent::server::port_cache::PortCache;
use crate::agent::workers::Workers;
use crate::ipc::record::{self, Containment, ExitRecord, PackedExits, User, is_damaged, is_gone};
use crate::ipc::{step_record, task_record};
use crate::sys::credentials::Credentials;
use crate::sys::{dir_tree, private_dir};
use crate::worker::work_place;

const ATTEMPTS: &str = "attempts";
pub(super) const PART: &str = "part";
pub(super) const WORK: &str = "work";
const FINDING: &str = "finding";
const PEER: &str = "peer";
const PASS: &str = "pass";
const SCRIPT: &str = "script";
/// Holds the job's /tmp, so that code that looks into an attempt's directories finds none of the job's files.
const PRIVATE: &str = "private";
const GPU_HISTORY: &str = "gpu-history";
const REMOVED: &str = "removed";
const MAX_REMOVAL_LOG_BYTES: usize = 1 << 20;
/// Suffix of a rank's directory until its lock is held.
const UNFINISHED: &str = ".new";

/// What a restored cluster needs, beyond the fence file's entry, to rebuild the attempt's lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub attempt: u32,
    pub nodes: u32,
    pub cores_by_numa: Vec<u32>,
    pub mem_mib: u64,
}

impl Grant {
    pub fn from_lease(lease: &DesiredLease) -> Self {
        let DesiredLease { attempt, nodes, mem_mib, .. } = *lease;
        Self { attempt, nodes, cores_by_numa: lease.cores_by_numa.clone(), mem_mib }
    }
}

/// What a restarted agent must know of an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptRecord {
    /// The attempt's entry for the fence file.
    #[serde(flatten)]
    pub live: FenceEntry,
    pub ttl_ms: u64,
    pub grace_ms: u64,
    /// The ranks started at once, without a barrier.
    pub open: bool,
    pub port: u32,
    pub cpus: Vec<u32>,
    pub boot: String,
    pub containment: Containment,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grant: Option<Grant>,
    /// The job's owner; empty if an older release started the attempt.
    #[serde(default)]
    pub user: String,
    /// For the site's checks after the attempt, like the next. Records of earlier releases may lack both.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub tenant: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The PID namespace of the agent that began the attempt; empty as `user`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub pid_namespace: String,
    /// What the job runs as. Records of earlier releases may lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<Credentials>,
    /// See [`Attempts::seal`]. Some earlier releases did not sync results.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub syncs_results: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<ServerRecord>,
    /// The ports that `ares forward` has reached, if the node guards ports.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub forwarded_ports: BTreeSet<u16>,
    /// Only in records of earlier releases: the job sees its work directory at `job_runtime::work_mount::OLD_PATH`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub mounts_work: bool,
    /// Where the job sees its work directory, if that is persistent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen_work: Option<PathBuf>,
    /// As in the job's body, like the next.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub run: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub persists_by_default: bool,
    /// It has no `--mem`, and may use more than was reserved for it only while nobody else has reserved that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub borrows_memory: bool,
}

/// Where to probe a job with `--ready`. Only rank 0's node has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRecord {
    pub port: u16,
    pub path: String,
    /// Whether the node's firewall closes the port to other hosts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuses_other_hosts: bool,
}

#[derive(Clone, Debug)]
pub struct Attempts {
    root: PathBuf,
    workers: Workers,
    ports: PortCache,
    /// The ID of the current boot.
    boot: Arc<str>,
    pub(super) paths: Arc<PathSupport>,
    /// Held while a work directory moves to its place, or home.
    pub(super) moves: Arc<Mutex<()>>,
}

impl Attempts {
    pub fn open(dir: &Path) -> io::Result<Self> {
        let root = dir.join(ATTEMPTS);
        make_dir(&root, 0o711)?;
        Ok(Self {
            root,
            workers: Workers::default(),
            ports: PortCache::default(),
            boot: Arc::default(),
            paths: Arc::default(),
            moves: Arc::default(),
        })
    }

    pub fn ports(&self) -> &PortCache {
        &self.ports
    }

    pub fn with_workers(self, workers: Workers) -> Self {
        Self { workers, ..self }
    }

    pub fn with_boot(self, boot: &str) -> Self {
        Self { boot: boot.into(), ..self }
    }

    pub(in crate::agent) fn with_path_support(self, paths: PathSupport) -> Self {
        Self { paths: paths.into(), ..self }
    }

    pub(super) fn boot(&self) -> &str {
        &self.boot
    }

    pub fn workers(&self) -> &Workers {
        &self.workers
    }

    /// The directory of all attempts.
    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn dir(&self, token: u64) -> PathBuf {
        self.root.join(token.to_string())
    }

    /// Keeps the evidence on a failed attempt for the next agent, and for a restored cluster.
    pub fn save_finding(&self, token: u64, finding: proto::v1::Finding) -> io::Result<()> {
        atomic_file::write_private(&self.dir(token).join(FINDING), finding.as_str_name().as_bytes(), Durability::Full)
    }

    /// Lets the next agent probe rank 0's node before it has reached the leader.
    pub fn save_peer(&self, token: u64, peer: &(String, u32)) -> io::Result<()> {
        atomic_file::write_private(&self.dir(token).join(PEER), &serde_json::to_vec(peer)?, Durability::Unsynced)
    }

    pub fn inspection(&self, token: u64) -> Inspection {
        let name = fs::read_to_string(self.dir(token).join(FINDING)).unwrap_or_default();
        let peer = fs::read(self.dir(token).join(PEER)).unwrap_or_default();
        Inspection::resumed(proto::v1::Finding::from_str_name(&name), serde_json::from_slice(&peer).ok())
    }

    pub fn rank_dir(&self, token: u64, rank: u32) -> PathBuf {
        self.dir(token).join(rank.to_string())
    }

    pub fn log(&self, token: u64, rank: u32) -> PathBuf {
        self.rank_dir(token, rank).join(record::LOG)
    }

    /// Where the work directory is now. That changes when the attempt ends: see [`Self::unpin_work`].
    pub fn work(&self, token: u64) -> PathBuf {
        let home = self.home(token);
        work_place::current(&home).unwrap_or(home)
    }

    /// The work directory, or a link to it. [`work_place::open`] opens it at any time.
    pub fn home(&self, token: u64) -> PathBuf {
        self.dir(token).join(WORK)
    }

    /// Makes a new attempt's directory, with a work directory that belongs to `user`.
    pub fn make(&self, token: u64, kept: &AttemptRecord, user: Option<&User>) -> io::Result<()> {
        let dir = self.dir(token);
        make_dir(&dir, 0o700)?;
        let work = self.home(token);
        make_dir(&work, 0o700)?;
        if let Some(user) = user {
            private_dir::admit_only(&dir, user.uid, user.gid)?;
            chown(&work, Some(user.uid), Some(user.gid))?;
        }
        if !matches!(kept.containment, Containment::PidNamespace { .. }) {
            atomic_file::write_private(
                &dir.join(record::PLACE),
                dir.display().to_string().as_bytes(),
                Durability::Unsynced,
            )?;
        }
        let credentials = Some(user.map_or_else(Credentials::current, |user| Ok(user.into()))?);
        self.write_record(token, &AttemptRecord { credentials, ..kept.clone() })
    }

    pub fn write_record(&self, token: u64, record: &AttemptRecord) -> io::Result<()> {
        atomic_file::write_private(&self.dir(token).join(PART), &serde_json::to_vec(record)?, Durability::Unsynced)
    }

    /// Holds the directories behind the attempt's /tmp and /var/tmp. It is outside the work directory, which others may be allowed to fetch.
    pub fn private_tmp(&self, token: u64) -> PathBuf {
        self.dir(token).join(PRIVATE).join("tmp")
    }

    pub fn make_private_tmp(&self, token: u64, user: Option<&User>) -> io::Result<()> {
        let tmp = self.private_tmp(token);
        make_dir(&self.dir(token).join(PRIVATE), 0o700)?;
        make_dir(&tmp, 0o700)?;
        // The user's workers measure and delete it. The parent keeps the job itself out.
        user.map_or(Ok(()), |user| chown(&tmp, Some(user.uid), Some(user.gid)))
    }

    /// Makes the file with the pass of the attempt's processes, which only their user can read.
    pub fn make_pass(&self, token: u64, text: &str, user: Option<&User>) -> io::Result<PathBuf> {
        let path = self.dir(token).join(PASS);
        let mut file = OpenOptions::new().create_new(true).write(true).mode(0o400).open(&path)?;
        writeln!(file, "{text}")?;
        if let Some(user) = user {
            fchown(&file, Some(user.uid), Some(user.gid))?;
        }
        Ok(path)
    }

    /// The path of a script that was submitted with the job.
    pub fn script(&self, token: u64, name: &str) -> PathBuf {
        self.dir(token).join(SCRIPT).join(name)
    }

    /// Writes the script, which only the job's user can read and execute.
    pub fn make_script(&self, token: u64, (name, text): (&str, &str), user: Option<&User>) -> io::Result<PathBuf> {
        make_dir(&self.dir(token).join(SCRIPT), 0o711)?;
        let path = self.script(token, name);
        let mut file = OpenOptions::new().create_new(true).write(true).mode(0o500).open(&path)?;
        file.write_all(text.as_bytes())?;
        if let Some(user) = user {
            fchown(&file, Some(user.uid), Some(user.gid))?;
        }
        Ok(path)
    }

    /// Publishes the current replicas to the attempt, in a file that only its user can read.
    pub fn publish_replicas(&self, token: u64, members: &proto::Members) -> io::Result<()> {
        let (owner, path) = (self.read_record(token)?.credentials, self.dir(token).join(REPLICAS_FILE));
        let replacement = atomic_file::Replacement::with_temp(&path, atomic_file::temp_path(&path), 0o400)?;
        fchown(replacement.file(), owner.map(|owner| owner.uid), None)?;
        replacement.commit_bytes(members.to_string().as_bytes(), Durability::Unsynced)
    }

    /// Publishes the current CA to jobs whose variables name an earlier one.
    pub fn name_ca(&self, ca: Ca, former: &[String]) -> io::Result<()> {
        if former.is_empty() {
            return Ok(());
        }
        let path = self.root.join(CAS);
        let mut file = record::create_temp(&path)?;
        writeln!(file, "{ca} {}", former.join(" "))?;
        file.set_permissions(Permissions::from_mode(0o644))?;
        atomic_file::commit_temp(&path, &file, Durability::Unsynced)
    }

    /// Makes a rank's directory and returns it with its held lock, which is passed on to the shim. The directory
    /// appears under its name only once the lock is held: a rank with a free lock counts as ended. `owner`: the user
    /// that may read the log there.
    pub fn make_rank(&self, token: u64, rank: u32, owner: Option<&User>) -> io::Result<(PathBuf, File)> {
        let made = self.dir(token).join(format!("{rank}{UNFINISHED}"));
        DirBuilder::new().mode(if owner.is_some() { 0o711 } else { 0o700 }).create(&made)?;
        let create =
            |name| OpenOptions::new().create_new(true).read(true).write(true).mode(0o600).open(made.join(name));
        if let Some(owner) = owner {
            fchown(create(record::LOG)?, Some(owner.uid), Some(owner.gid))?;
        }
        let lock = create(record::LOCK)?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
        record::reserve(&made)?;
        let dir = self.rank_dir(token, rank);
        fs::rename(made, &dir)?;
        Ok((dir, lock))
    }

    pub fn read_record(&self, token: u64) -> io::Result<AttemptRecord> {
        let bytes = match fs::read(self.dir(token).join(PART)) {
            Err(error) if is_gone(&error) => fs::read(self.packed(token)),
            read => read,
        };
        Ok(serde_json::from_slice(&bytes?)?)
    }

    /// `None` if nothing was recorded, or if the file was damaged by a power cut.
    pub(super) fn read_gpu_history(&self, token: u64) -> io::Result<Option<History>> {
        match fs::read(self.dir(token).join(GPU_HISTORY)) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes).ok()),
            Err(error) if !is_gone(&error) => Err(error),
            Err(_) if !self.is_packed(token) => Ok(None),
            Err(_) => Ok(serde_json::from_slice::<PackedHistory>(&fs::read(self.packed(token))?)?.gpu_history),
        }
    }

    pub(super) fn write_gpu_history(&self, token: u64, history: &History) -> io::Result<()> {
        let path = self.dir(token).join(GPU_HISTORY);
        atomic_file::write_private(&path, &serde_json::to_vec(history)?, Durability::Unsynced)
    }

    /// Whether the attempt has a directory or is packed.
    pub fn exists(&self, token: u64) -> io::Result<bool> {
        Ok(self.dir(token).try_exists()? || self.packed(token).try_exists()?)
    }

    /// Tokens of all attempts that exist, ascending.
    pub fn tokens(&self) -> io::Result<Vec<u64>> {
        let mut tokens = Vec::new();
        for entry in fs::read_dir(&self.root)? {
            let name = PathBuf::from(entry?.file_name());
            if name.extension().is_none_or(|extension| extension == record::PACKED) {
                tokens.extend(name.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok()));
            }
        }
        tokens.sort_unstable();
        tokens.dedup();
        Ok(tokens)
    }

    /// Whether the attempt's record is missing or damaged, as after a power cut soon after its start, or an agent that was killed while it
    /// made the directory.
    pub fn has_no_record(&self, token: u64) -> bool {
        self.read_record(token).is_err_and(|error| is_gone(&error) || is_damaged(&error))
    }

    /// Whether the attempt has had shims on this node, and none is left.
    pub fn has_ended(&self, token: u64) -> bool {
        let has_begun = |record: AttemptRecord| self.rank_dir(token, record.live.first_rank).exists();
        self.read_record(token).is_ok_and(has_begun) && !self.may_run(token)
    }

    /// Whether a shim of this attempt may be alive.
    pub fn may_run(&self, token: u64) -> bool {
        match fs::read_dir(self.dir(token)) {
            Ok(entries) => entries.into_iter().any(|entry| {
                let Ok(entry) = entry else { return true };
                // Only a directory can be a rank's. A job with piped input also has a socket here.
                let may_be_rank = entry.file_type().ok().is_none_or(|kind| kind.is_dir());
                may_be_rank && entry.file_name() != WORK && is_lock_held(&entry.path())
            }),
            Err(error) => !is_gone(&error),
        }
    }

    /// What retention needs to know of an attempt that has ended.
    pub fn retention_info(&self, token: u64) -> io::Result<EndedAttempt> {
        let modified = if self.is_packed(token) { UNIX_EPOCH } else { fs::metadata(self.dir(token))?.modified()? };
        let made = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
        let kept = self.read_record(token).ok();
        let ends = self.ends(token, kept.as_ref()).map(|ended| ended.wall_ms);
        let ended_ms = ends.max().unwrap_or(0).max(u64::try_from(made.as_millis()).unwrap_or(0));
        Ok(EndedAttempt { job_id: kept.map_or(0, |kept| kept.live.job_id), ended_ms })
    }

    /// The exit records of the attempt's ranks on this machine.
    fn ends(&self, token: u64, kept: Option<&AttemptRecord>) -> impl Iterator<Item = ExitRecord> {
        let ranks = kept.map_or(0..0, |kept| kept.live.first_rank..kept.live.first_rank + kept.live.ranks);
        ranks.filter_map(move |rank| ExitRecord::read(&self.rank_dir(token, rank)).ok()?)
    }

    /// Whether all of the attempt's ranks on this machine have exited with 0.
    pub fn has_exited_cleanly(&self, token: u64) -> bool {
        let Ok(kept) = self.read_record(token) else { return false };
        let is_clean =
            |ended: &ExitRecord| matches!(ended.outcome, record::Outcome::Exited { exit: record::Exit::OK, .. });
        self.ends(token, Some(&kept)).filter(is_clean).count() == kept.live.ranks as usize
    }

    /// The distinct names that a field has in the exit records of this attempt's ranks.
    pub fn names_at_exit(&self, token: u64, field: fn(ExitRecord) -> Vec<String>) -> Vec<String> {
        let kept = self.read_record(token).ok();
        let mut names: Vec<String> = self.ends(token, kept.as_ref()).flat_map(field).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// What the attempt takes of the disk, without the content of its work directory and its `/tmp`.
    pub(super) fn usage(&self, token: u64) -> dir_tree::Usage {
        let entries = fs::read_dir(self.dir(token)).into_iter().flatten().flatten();
        let is_the_jobs = |path: &Path| path.ends_with(WORK) || path.ends_with(PRIVATE);
        let own: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(|path| !is_the_jobs(path)).collect();
        dir_tree::usage(&own) + dir_tree::usage_to_depth(&[self.dir(token), self.work(token), self.packed(token)], 0)
    }

    /// Adds lines `TOKEN MS WHY`, the newest last. Drops the older half once the file exceeds REMOVED_BYTES.
    pub fn note_removed(&self, tokens: &[u64], now_ms: u64, why: RemovalReason) -> io::Result<()> {
        let path = self.root.join(REMOVED);
        let mut text = match fs::read_to_string(&path) {
            Err(error) if is_gone(&error) || is_damaged(&error) => String::new(),
            read => read?,
        };
        if text.len() > MAX_REMOVAL_LOG_BYTES {
            let half = text.split_at(text.len() / 2).1;
            text = half.split_once('\n').map_or("", |(_, rest)| rest).to_owned();
        }
        let why = serde_json::to_string(&why)?;
        for token in tokens {
            text.push_str(&format!("{token} {now_ms} {why}\n"));
        }
        atomic_file::write_private(&path, text.as_bytes(), Durability::Unsynced)
    }

    /// The newest attempt whose records were removed; 0 = none.
    pub fn newest_removed(&self) -> u64 {
        let text = fs::read_to_string(self.root.join(REMOVED)).unwrap_or_default();
        text.lines().filter_map(|line| line.split(' ').next()?.parse().ok()).max().unwrap_or(0)
    }

    /// When the output of this attempt was removed, and why.
    pub fn removed(&self, token: u64) -> Option<(u64, RemovalReason)> {
        let text = fs::read_to_string(self.root.join(REMOVED)).ok()?;
        text.lines().rev().find_map(|line| {
            let mut words = line.splitn(3, ' ');
            let is_it = words.next()?.parse() == Ok(token);
            let found = (words.next()?.parse().ok()?, serde_json::from_str(words.next()?).ok()?);
            is_it.then_some(found)
        })
    }

    /// Fails unless the work directory is empty or missing.
    fn remove_empty_work(&self, token: u64) -> io::Result<()> {
        fs::remove_dir(self.work(token)).or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) })
    }

    /// Removes the attempt's records and logs. Its work directory must have been discarded.
    pub fn remove(&self, token: u64) -> io::Result<()> {
        self.unpin_work(token)?;
        self.remove_empty_work(token)?;
        dir_tree::remove(&self.dir(token))?;
        dir_tree::remove(&self.packed(token))
    }
}

impl AttemptRecord {
    pub fn job_details(self) -> JobDetails {
        JobDetails { user: self.user, tenant: self.tenant, labels: self.labels }
    }

    /// Its MASTER_PORT and PORT; 0 = none.
    pub fn ports(&self) -> [u32; 2] {
        [self.port, self.server.as_ref().map_or(0, |server| server.port.into())]
    }

    pub fn new(lease: &DesiredLease, grace_ms: u64, open: bool, boot: &str, containment: Containment) -> Self {
        Self {
            live: FenceEntry::from_lease(lease),
            ttl_ms: lease.ttl_ms,
            grace_ms,
            open,
            port: 0,
            cpus: Vec::new(),
            boot: boot.to_owned(),
            containment,
            grant: None,
            user: String::new(),
            tenant: String::new(),
            labels: BTreeMap::new(),
            pid_namespace: String::new(),
            credentials: None,
            syncs_results: true,
            server: None,
            forwarded_ports: BTreeSet::new(),
            mounts_work: false,
            seen_work: None,
            run: String::new(),
            persists_by_default: false,
            borrows_memory: false,
        }
    }
}

/// Reads the record of another agent's attempt. Any user may have made that directory.
pub fn read_foreign_record(dir: &Path) -> io::Result<AttemptRecord> {
    Ok(serde_json::from_slice(&dir_tree::read(&dir.join(PART))?)?)
}

/// Whether a shim holds the rank's lock. A directory without a lock never had a shim; a lock that can't be opened may
/// be held.
pub fn is_lock_held(rank_dir: &Path) -> bool {
    match File::open(rank_dir.join(record::LOCK)) {
        Ok(lock) => flock(&lock, FlockOperation::NonBlockingLockShared).is_err(),
        Err(error) => !is_gone(&error),
    }
}

/// How a rank ended; `None` = no exit record. A damaged record does not say how the rank ended, but once the lock is
/// free it did end: it counts as vanished.
pub fn ended(rank_dir: &Path) -> io::Result<Option<RankState>> {
    match ExitRecord::read(rank_dir) {
        Ok(ended) => Ok(ended.map(|ended| RankState::Ended(ended.outcome))),
        Err(error) if is_damaged(&error) && !is_lock_held(rank_dir) => {
            tracing::error!(dir = %rank_dir.display(), %error, "the exit record is damaged: this rank's exit status is lost");
            Ok(Some(RankState::Vanished))
        }
        Err(error) => Err(error),
    }
}

pub(super) fn make_dir(path: &Path, mode: u32) -> io::Result<()> {
    match DirBuilder::new().mode(mode).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// Entries of an attempt's directory that the packed file replaces, or that only a running attempt needs.
const DISPOSABLE: [&str; 10] = [
    PART,
    PEER,
    SYNCED,
    PASS,
    SCRIPT,
    GPU_HISTORY,
    record::INIT,
    record::PLACE,
    record::MISSING_CHECKPOINT,
    REPLICAS_FILE,
];

/// `attempts/TOKEN.packed`, which replaces the directory of an attempt that left no output and no files.
/// [`Attempts::read_record`] and [`ExitRecord::read`] fall back on it. It is durable before the directory is removed,
/// so a crash leaves one of them, or both.
#[derive(Serialize)]
struct Packed {
    #[serde(flatten)]
    kept: AttemptRecord,
    #[serde(flatten)]
    exits: PackedExits,
    #[serde(flatten)]
    history: PackedHistory,
}

#[derive(Serialize, Deserialize)]
struct PackedHistory {
    #[serde(skip_serializing_if = "Option::is_none")]
    gpu_history: Option<History>,
}

impl Attempts {
    pub fn is_packed(&self, token: u64) -> bool {
        self.packed(token).exists()
    }

    fn packed(&self, token: u64) -> PathBuf {
        self.dir(token).with_extension(record::PACKED)
    }

    /// Packs an attempt whose end the leader has acknowledged. Does nothing if anything would be lost.
    pub fn pack(&self, token: u64) -> io::Result<()> {
        if !self.dir(token).try_exists()? || self.may_run(token) {
            return Ok(());
        }
        self.unpin_work(token)?;
        if !self.left_nothing(token)? {
            return Ok(());
        }
        let kept = self.read_record(token)?;
        let mut exits = BTreeMap::new();
        for rank in kept.live.first_rank..kept.live.first_rank + kept.live.ranks {
            let Some(ended) = ExitRecord::read(&self.rank_dir(token, rank))? else { return Ok(()) };
            exits.insert(rank.to_string(), ended);
        }
        // Makes room for the packed file on a full disk, and fails if the user has put a file there since the check.
        self.remove_empty_work(token)?;
        let history = PackedHistory { gpu_history: self.read_gpu_history(token)? };
        let packed = Packed { kept, exits: PackedExits { exits }, history };
        let path = self.packed(token);
        atomic_file::write_private(&path, &serde_json::to_vec(&packed)?, Durability::Full)?;
        dir_tree::remove(&self.dir(token))
    }

    /// Unknown files count as something, such as the marker of a pending health check.
    fn left_nothing(&self, token: u64) -> io::Result<bool> {
        for entry in fs::read_dir(self.dir(token))? {
            let entry = entry?;
            let is_empty = match entry.file_name().to_str() {
                Some(name) if DISPOSABLE.contains(&name) => true,
                _ if !entry.file_type()?.is_dir() => false,
                Some(WORK) => !self.has_files(token)?,
                Some(name) if name.parse::<u32>().is_ok() => {
                    let has = |name| entry.path().join(name).try_exists();
                    has_empty_log(&entry.path())? && !has(task_record::TASKS)? && !has(step_record::STEPS)?
                }
                _ => fs::read_dir(entry.path())?.next().is_none(),
            };
            if !is_empty {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn has_empty_log(rank_dir: &Path) -> io::Result<bool> {
    match rank_dir.join(record::LOG).symlink_metadata() {
        Err(error) if is_gone(&error) => Ok(true),
        log => Ok(log?.len() == 0),
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use job_runtime::ca_rotation::read_current_ca;
    use nix::unistd::{getegid, geteuid};

    use super::*;
    use crate::ipc::control_page::ControlPage;
    use crate::ipc::record::Outcome;

    #[test]
    fn rank_files_differ_so_that_deduplication_cannot_merge_them() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        fs::create_dir(attempts.dir(1)).unwrap();
        let mut contents = Vec::new();
        for rank in 0..2 {
            let (dir, _lock) = attempts.make_rank(1, rank, None).unwrap();
            ControlPage::create(&dir.join(record::CONTROL), 7, true).unwrap();
            contents.extend(fs::read_dir(dir).unwrap().map(|file| fs::read(file.unwrap().path()).unwrap()));
        }
        contents.retain(|bytes| !bytes.is_empty());
        let all = contents.len();
        contents.sort();
        contents.dedup();
        assert_eq!((all, contents.len()), (4, 4));
    }

    #[test]
    fn an_empty_attempt_record_counts_as_missing_but_an_unreadable_one_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        for token in 1..=2 {
            attempts
                .make(token, &AttemptRecord::new(&DesiredLease::default(), 0, true, "", Containment::Weak), None)
                .unwrap();
        }
        fs::write(attempts.dir(2).join(PART), "").unwrap();
        fs::create_dir_all(attempts.work(3)).unwrap();
        fs::create_dir_all(attempts.dir(4).join(PART)).unwrap();
        assert_eq!([1, 2, 3, 4].map(|token| attempts.has_no_record(token)), [false, true, true, false]);
    }

    #[test]
    fn the_attempt_record_keeps_the_json_format_of_earlier_releases() {
        let text = concat!(
            r#"{"job_id":7,"first_rank":2,"ranks":1,"gpus":["g"],"ttl_ms":3,"grace_ms":4,"open":true,"port":5,"#,
            r#""cpus":[6],"boot":"b","containment":"Weak","user":"ann"}"#
        );
        let kept: AttemptRecord = serde_json::from_str(text).unwrap();
        let devices = Default::default();
        assert_eq!(
            kept.live,
            FenceEntry { job_id: 7, first_rank: 2, ranks: 1, gpus: vec!["g".into()], devices, share: None }
        );
        assert_eq!(serde_json::to_string(&kept).unwrap(), text);
    }

    #[test]
    fn rank_files_are_accessible_only_to_their_owner() {
        let root = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(root.path()).unwrap();
        make_dir(&attempts.dir(1), 0o711).unwrap();
        let (uid, gid) = (geteuid().as_raw(), getegid().as_raw());
        let (home, shell) = ("/".into(), "/bin/sh".into());
        let owner = User { name: "ann".into(), uid, gid, groups: vec![gid], home, shell };
        let pass = attempts.make_pass(1, "ares-p-1", Some(&owner)).unwrap();
        assert_eq!(fs::metadata(&pass).unwrap().permissions().mode() & 0o777, 0o400);
        assert!(fs::read_to_string(pass).unwrap() == "ares-p-1\n" && !attempts.may_run(1));
        let (dir, _lock) = attempts.make_rank(1, 0, Some(&owner)).unwrap();
        ControlPage::create(&dir.join(record::CONTROL), 0, false).unwrap();
        atomic_file::write_private(&dir.join(record::GO), b"A=b", Durability::Unsynced).unwrap();
        let files: Vec<_> = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap()).collect();
        assert!(files.len() >= 5, "{files:?}");
        for file in files {
            assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{file:?}");
        }
    }

    #[test]
    fn a_job_finds_the_new_ca_after_a_rotation() {
        let root = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(root.path()).unwrap();
        let [old, older, new, other] = ["a", "b", "c", "d"].map(|digit| digit.repeat(32).parse::<Ca>().unwrap());
        let found = |named| read_current_ca(&attempts.dir(1), named);
        assert_eq!(found(old), old);
        attempts.name_ca(new, &[older.to_string(), old.to_string()]).unwrap();
        assert_eq!([older, old, new, other].map(found), [new, new, new, other]);
    }

    #[test]
    fn a_new_rank_directory_is_never_visible_without_its_lock() {
        let root = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(root.path()).unwrap();
        let dir = attempts.dir(1);
        make_dir(&dir, 0o711).unwrap();
        for rank in 0..300 {
            let dir = attempts.rank_dir(1, rank);
            let reader = thread::spawn(move || {
                while !dir.exists() {}
                is_lock_held(&dir)
            });
            let _made = attempts.make_rank(1, rank, None).unwrap();
            assert!(reader.join().unwrap(), "rank {rank} seems to have ended");
        }
    }

    #[test]
    fn only_an_attempt_without_output_files_is_packed() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let lease = DesiredLease { job_id: 17, first_rank: 3, ranks: 1, ..Default::default() };
        let ended = ExitRecord { left: vec!["sleep".into()], ..ExitRecord::new(Outcome::NeverStarted, 5) };
        for (token, file) in (1..).zip(["script/job.sh", "3/log", "work/model", "checkpoint/newest", "unknown"]) {
            attempts.make(token, &AttemptRecord::new(&lease, 0, true, "boot", Containment::Weak), None).unwrap();
            let (rank_dir, path) = (attempts.rank_dir(token, 3), attempts.dir(token).join(file));
            fs::create_dir(&rank_dir).unwrap();
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "x").unwrap();
            let kept = attempts.read_record(token).unwrap();
            attempts.pack(token).unwrap();
            assert!(!attempts.is_packed(token), "it has no exit record");
            ended.write(&rank_dir).unwrap();
            attempts.pack(token).unwrap();
            assert_eq!((attempts.is_packed(token), path.exists()), (token == 1, token != 1), "{file}");
            assert_eq!(attempts.read_record(token).unwrap(), kept);
            assert_eq!(ExitRecord::read(&rank_dir).unwrap().as_ref(), Some(&ended));
        }
        // A crash left a part of the directory.
        fs::create_dir_all(attempts.rank_dir(1, 3)).unwrap();
        assert_eq!(attempts.tokens().unwrap(), [1, 2, 3, 4, 5]);
        attempts.pack(1).unwrap();
        assert_eq!((attempts.usage(1).inodes, attempts.retention_info(1).unwrap().ended_ms), (1, 5));
        attempts.remove(1).unwrap();
        assert_eq!(attempts.tokens().unwrap(), [2, 3, 4, 5]);
    }
}
