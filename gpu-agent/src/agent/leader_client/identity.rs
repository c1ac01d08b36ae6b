//! The agent's identity: its directory (for one agent at a time) with the machine's random id, the boot, and the
//! cluster that the machine joined, with its name there and the replicas.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use job_runtime::atomic_file::{self, Durability};
use job_runtime::file_lock::FileLock;
use proto::Members;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::agent::data_dir::copy_detection::{self, LockStamp};
use crate::ipc::agent_tag::MACHINE_FILE as MACHINE;
use crate::ipc::record::PROC;

const LOCK: &str = "lock";
const CLUSTER: &str = "cluster";
const NAME: &str = "name";
const REPLICAS: &str = "replicas";
const GENERATION: &str = "generation";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error(
        "another agent uses {0}, or a backup has locked it: choose another directory with --dir, or try again \
         later"
    )]
    InUse(PathBuf),
    #[error(
        "cannot lock {path}: {source}. The agent's directory needs a file system that supports locks, preferably \
         a local one"
    )]
    NoLock { path: PathBuf, source: io::Error },
    #[error("{path} contains {text:?}, which is not a machine ID: restore the file, or start with a new directory")]
    BadMachine { path: PathBuf, text: String },
    #[error(
        "{dir} belongs to an agent of cluster {known}, not of {requested}: use another directory, or connect to the \
         original cluster"
    )]
    OtherCluster { dir: PathBuf, known: String, requested: String },
    #[error(
        "{0} is the directory of a replica (it contains {REPLICA_IDENTITY_FILE}): give the agent another one \
         with --dir"
    )]
    Replicas(PathBuf),
    #[error(
        "{0} exposes only processes, but the agent needs all of it: set ProcSubset=all in the [Service] section \
         of its unit, or mount {0} without subset=pid"
    )]
    OnlyProcesses(PathBuf),
}

/// A replica keeps its identity in this file, beside its lock.
const REPLICA_IDENTITY_FILE: &str = "IDENTITY";
const REPLICAS_LOCK: &str = "LOCK";

/// Refuses a replica's directory, unless an agent has used it before: an earlier release allowed that.
pub fn refuse_replicas(dir: &Path) -> Result<(), Error> {
    let is_replicas = [REPLICA_IDENTITY_FILE, REPLICAS_LOCK].iter().all(|name| dir.join(name).is_file());
    if is_replicas && !dir.join(MACHINE).exists() { Err(Error::Replicas(dir.to_owned())) } else { Ok(()) }
}

pub struct Identity {
    pub dir: PathBuf,
    pub membership: Membership,
    pub machine: [u8; 16],
    /// The machine id was just made: no agent used the directory before.
    pub fresh: bool,
    /// The directory was put back from a copy: the copy may be older than what ran here last.
    pub is_put_back: bool,
    pub boot: [u8; 16],
    /// Random id of this process.
    pub instance: [u8; 16],
    /// Held for as long as the agent lives.
    _lock: FileLock,
    /// The directory with a shared lock: systemd-tmpfiles removes no old files from it.
    _directory: Option<File>,
}

/// The files that record which cluster the machine joined.
#[derive(Clone, Debug)]
pub struct Membership {
    dir: PathBuf,
}

impl Membership {
    pub fn at(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }
}

/// The same record in memory, since a heartbeat must not wait for a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// Empty before the first registration.
    pub cluster: String,
    pub name: String,
    pub generation: u32,
}

impl Identity {
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let at = |path: &Path| {
            let path = path.to_owned();
            move |source| Error::Io { path, source }
        };
        fs::create_dir_all(dir).map_err(at(dir))?;
        let dir = dir.canonicalize().map_err(at(dir))?;
        refuse_replicas(&dir)?;
        let path = dir.join(LOCK);
        let lock = OpenOptions::new().create(true).truncate(false).read(true).write(true).open(&path);
        let lock = lock.map_err(at(&path))?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|errno| match errno {
            Errno::WOULDBLOCK => Error::InUse(dir.clone()),
            errno => Error::NoLock { path: path.clone(), source: errno.into() },
        })?;
        let held = FileLock(lock);
        let lock = &held.0;
        let boot = boot_id(Path::new(PROC))?;
        let place = copy_detection::location(&dir, &boot).map_err(at(&dir))?;
        let mut left = None;
        let mut note = LockStamp::read(lock).map_err(at(&path))?;
        let is_copy = note.is_of_a_copy(lock, &dir).map_err(at(&path))?;
        let is_put_back = is_copy && note.place == Some(place);
        if is_put_back {
            tracing::warn!(
                dir = %dir.display(),
                "this directory was restored from a backup: keeping the agent's identity, and reporting to the \
                 leader that its records may be incomplete"
            );
        } else if is_copy {
            // If the copied attempts run at all, they run under the original agent.
            let aside = copy_detection::set_aside(&dir, &[LOCK, CLUSTER, REPLICAS, GENERATION]).map_err(at(&dir))?;
            tracing::warn!(
                dir = %dir.display(), moved_to = %aside.display(),
                "this directory is a copy of another agent's: generating a new machine ID and moving the copied \
                 data aside"
            );
            left = Some(aside);
            note = LockStamp::default();
        }

        let (machine, fresh) = machine_of(&dir.join(MACHINE), note.machine)?;
        copy_detection::mark(lock, &dir, &machine, place).map_err(at(&dir))?;
        for name in [LOCK, MACHINE, CLUSTER, NAME, REPLICAS] {
            // Another agent could take this machine's place with its id, so only the owner may read these files. Agents
            // of older releases left them readable.
            match fs::set_permissions(dir.join(name), Permissions::from_mode(0o600)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(at(&dir.join(name))(error)),
                _ => {}
            }
        }
        let directory = File::open(&dir).ok();
        if let Some(directory) = &directory {
            let _ = flock(directory, FlockOperation::NonBlockingLockShared);
        }
        if let Some(aside) = left {
            let name = Membership::at(&aside).name().unwrap_or_default();
            copy_detection::running_jobs_warning(&aside, &hex::encode(boot), &name)
                .iter()
                .for_each(|message| tracing::error!("{message}"));
        }
        let instance = random().map_err(at(&dir))?;
        let membership = Membership { dir: dir.clone() };
        Ok(Self { membership, boot, instance, dir, machine, fresh, is_put_back, _lock: held, _directory: directory })
    }
}

impl Membership {
    /// The cluster of the first registration; empty before that.
    pub fn cluster(&self) -> String {
        fs::read_to_string(self.dir.join(CLUSTER)).unwrap_or_default().trim().to_owned()
    }

    pub fn joined(&self) -> Joined {
        Joined { cluster: self.cluster(), name: self.name().unwrap_or_default(), generation: self.generation() }
    }

    /// Records the membership; it is on disk when this returns.
    pub fn save(&self, joined: &Joined) -> Result<(), Error> {
        self.join(&joined.cluster, &joined.name)?;
        self.save_generation(joined.generation)
    }

    /// Rejects any cluster but the one joined. An empty `requested` matches any cluster.
    pub fn check_cluster(&self, requested: &str) -> Result<(), Error> {
        self.check(&self.cluster(), requested)
    }

    /// Like [`Self::check_cluster`], with the joined cluster known already.
    pub fn check(&self, known: &str, requested: &str) -> Result<(), Error> {
        if known.is_empty() || requested.is_empty() || known == requested {
            return Ok(());
        }
        Err(Error::OtherCluster { dir: self.dir.clone(), known: known.to_owned(), requested: requested.to_owned() })
    }

    /// Records that the machine joined the cluster under this name.
    pub fn join(&self, cluster: &str, name: &str) -> Result<(), Error> {
        self.check_cluster(cluster)?;
        let keep = |file: &str, text: &str| {
            let path = self.dir.join(file);
            atomic_file::write_private(&path, text.as_bytes(), Durability::Full)
                .map_err(|source| Error::Io { path, source })
        };
        if self.cluster().is_empty() {
            keep(CLUSTER, cluster)?;
        }
        if self.name().as_deref() != Some(name) {
            keep(NAME, name)?;
        }
        Ok(())
    }

    /// The machine's name in its cluster; `None` = not joined yet.
    pub fn name(&self) -> Option<String> {
        let name = fs::read_to_string(self.dir.join(NAME)).ok()?;
        (!name.is_empty()).then_some(name)
    }

    /// Forgets the name: the next start takes the one that the user gives, or the host's.
    pub fn forget_name(&self) -> Result<(), Error> {
        let path = self.dir.join(NAME);
        match fs::remove_file(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => Err(Error::Io { path, source }),
            _ => Ok(()),
        }
    }

    /// The highest generation of the cluster that this machine has joined. Each restore from a backup raises the
    /// cluster's generation.
    pub fn generation(&self) -> u32 {
        fs::read_to_string(self.dir.join(GENERATION)).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
    }

    /// Records a generation; a lower one is ignored.
    pub fn save_generation(&self, generation: u32) -> Result<(), Error> {
        if generation <= self.generation() {
            return Ok(());
        }
        let path = self.dir.join(GENERATION);
        atomic_file::write_private(&path, format!("{generation}\n").as_bytes(), Durability::Full)
            .map_err(|source| Error::Io { path, source })
    }

    /// The cluster's replicas, as last reported.
    pub fn replicas(&self) -> Option<Members> {
        fs::read_to_string(self.dir.join(REPLICAS)).ok()?.parse().ok()
    }

    /// Records the replicas for the agent's next start.
    pub fn save_replicas(&self, members: &Members) {
        if let Err(error) =
            atomic_file::write_private(&self.dir.join(REPLICAS), format!("{members}\n").as_bytes(), Durability::Full)
        {
            tracing::warn!(%error, "failed to save the replica addresses");
        }
    }
}

/// The machine's name, and a note for the log if it differs from the wanted one. A host's name may change under a
/// running job, and the cluster would take the machine for a new one. So the name of the first registration stays,
/// unless the user gives another one and the cluster knows the end of every job here.
pub fn name_of(known: Option<String>, given: Option<&str>, host: &str, is_busy: bool) -> (String, Option<String>) {
    let wanted = given.unwrap_or(host);
    match known {
        Some(known) if known != wanted && given.is_none() => {
            let note = format!("the hostname is {wanted}, but this node keeps its registered name {known}");
            (known, Some(note))
        }
        Some(known) if known != wanted && is_busy => {
            let note = format!(
                "this node keeps the name {known} because it has running or unreported jobs: restart the agent \
                 when it is idle to rename it to {wanted}"
            );
            (known, Some(note))
        }
        _ => (wanted.to_owned(), None),
    }
}

/// Returns the machine id, and whether it is new. `noted` is the copy in the lock file, which wins if the id file is
/// missing, damaged or another machine's.
fn machine_of(path: &Path, noted: Option<[u8; 16]>) -> Result<([u8; 16], bool), Error> {
    let failed = |source| Error::Io { path: path.to_owned(), source };
    let text = match fs::read(path) {
        Ok(text) => Some(String::from_utf8_lossy(&text).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(failed(error)),
    };
    let found = text.as_deref().and_then(|text| hex::FromHex::from_hex(text.trim()).ok());
    let machine = match (found, noted, text) {
        (Some(found), noted, _) if noted.is_none_or(|noted| noted == found) => return Ok((found, false)),
        (_, Some(noted), _) => noted,
        (_, None, Some(text)) => return Err(Error::BadMachine { path: path.to_owned(), text }),
        (_, None, None) => random().map_err(failed)?,
    };
    if noted.is_some() {
        tracing::warn!(file = %path.display(), "this file was missing or belonged to another node; rewriting it");
    }
    atomic_file::write_private(path, hex::encode(machine).as_bytes(), Durability::Full).map_err(failed)?;
    Ok((machine, noted.is_none()))
}

fn random() -> io::Result<[u8; 16]> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}

const BOOT_ID: &str = "sys/kernel/random/boot_id";

fn boot_id(proc: &Path) -> Result<[u8; 16], Error> {
    let path = proc.join(BOOT_ID);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text.replace('-', ""),
        Err(_) if !proc.join("sys").exists() => return Err(Error::OnlyProcesses(proc.to_owned())),
        Err(source) => return Err(Error::Io { path, source }),
    };
    match hex::FromHex::from_hex(text.trim()).ok() {
        Some(id) => Ok(id),
        None => Err(Error::Io { path, source: io::Error::new(io::ErrorKind::InvalidData, text) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_id_persists_and_the_data_directory_is_locked() {
        let dir = tempfile::tempdir().unwrap();
        let first = Identity::open(dir.path()).unwrap();
        assert!(first.fresh);
        assert!(matches!(Identity::open(dir.path()), Err(Error::InUse(_))));
        let id = first.machine;
        drop(first);
        let second = Identity::open(dir.path()).unwrap();
        assert!(!second.fresh && second.machine == id);
    }

    #[test]
    fn a_data_directory_cannot_join_a_second_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity::open(dir.path()).unwrap();
        identity.membership.check_cluster("c1").unwrap();
        identity.membership.join("c1", "n1").unwrap();
        assert!(matches!(identity.membership.join("c2", "n1"), Err(Error::OtherCluster { .. })));
        identity.membership.check_cluster("").unwrap();
    }

    #[test]
    fn an_agent_refuses_a_replicas_directory_unless_it_already_has_a_node_id_there() {
        let dir = tempfile::tempdir().unwrap();
        for name in [REPLICA_IDENTITY_FILE, REPLICAS_LOCK] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        assert!(matches!(Identity::open(dir.path()), Err(Error::Replicas(_))));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "nothing was written there");
        fs::write(dir.path().join(MACHINE), "0123456789abcdef0123456789abcdef").unwrap();
        assert!(!Identity::open(dir.path()).unwrap().fresh);
    }

    #[test]
    fn a_copied_data_directory_gets_a_new_node_id() {
        let root = tempfile::tempdir().unwrap();
        let (dir, copy) = (root.path().join("agent"), root.path().join("copy"));
        let first = Identity::open(&dir).unwrap();
        first.membership.join("c1", "n1").unwrap();
        fs::create_dir_all(dir.join("attempts/7")).unwrap();
        let copied = std::process::Command::new("cp").arg("-a").arg(&dir).arg(&copy).status().unwrap();
        assert!(copied.success());
        let second = Identity::open(&copy).unwrap();
        assert!(second.fresh && second.machine != first.machine, "{:?}", fs::read_to_string(copy.join(LOCK)));
        assert_eq!((second.membership.cluster().as_str(), second.membership.name()), ("c1", None));
        assert!(!copy.join("attempts").exists() && copy.join("copied-1/attempts/7").exists());
        let machine = second.machine;
        drop(second);
        let again = Identity::open(&copy).unwrap();
        assert!(!again.fresh && again.machine == machine, "it is an original now");
        drop(first);
        assert!(!Identity::open(&dir).unwrap().fresh);
    }

    /// As by `mv agent agent.old; cp -a agent.old agent`.
    #[test]
    fn a_data_directory_restored_in_place_keeps_its_node_id() {
        let root = tempfile::tempdir().unwrap();
        let (dir, old) = (root.path().join("agent"), root.path().join("agent.old"));
        let id = Identity::open(&dir).unwrap().machine;
        fs::create_dir_all(dir.join("attempts/7")).unwrap();
        let put_back = || {
            std::thread::sleep(std::time::Duration::from_millis(20));
            fs::rename(&dir, &old).unwrap();
            let copied = std::process::Command::new("cp").arg("-a").arg(&old).arg(&dir).status().unwrap();
            assert!(copied.success());
            fs::remove_dir_all(&old).unwrap();
        };
        put_back();
        let again = Identity::open(&dir).unwrap();
        assert!(again.machine == id && again.is_put_back && dir.join("attempts/7").exists());
        drop(again);
        assert!(!Identity::open(&dir).unwrap().is_put_back, "it is an original now");

        // As on another machine that was installed from this one.
        let lock = dir.join(LOCK);
        let note = fs::read_to_string(&lock).unwrap();
        let (elsewhere, _) = note.rsplit_once(' ').unwrap();
        fs::write(&lock, format!("{elsewhere} 0\n")).unwrap();
        put_back();
        let clone = Identity::open(&dir).unwrap();
        assert!(clone.machine != id && clone.fresh && !clone.is_put_back);
    }

    #[test]
    fn a_lost_or_altered_node_id_file_is_restored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(MACHINE);
        let id = Identity::open(dir.path()).unwrap().machine;
        for text in [None, Some(""), Some("0123456789abcdef0123456789abcdef")] {
            fs::remove_file(&path).unwrap();
            text.iter().for_each(|text| fs::write(&path, text).unwrap());
            let again = Identity::open(dir.path()).unwrap();
            assert!(again.machine == id && !again.fresh, "{text:?}");
            assert_eq!(fs::read_to_string(&path).unwrap(), hex::encode(id));
        }
    }

    #[test]
    fn restoring_only_the_lock_file_keeps_the_node_id() {
        let dir = tempfile::tempdir().unwrap();
        if fs::metadata(dir.path()).unwrap().created().is_err() {
            return eprintln!("SKIPPED: this file system does not know when a directory was made");
        }
        let id = Identity::open(dir.path()).unwrap().machine;
        fs::create_dir(dir.path().join("attempts")).unwrap();
        let lock = dir.path().join(LOCK);
        fs::copy(&lock, dir.path().join("backup")).unwrap();
        fs::rename(dir.path().join("backup"), &lock).unwrap();
        assert_eq!(Identity::open(dir.path()).unwrap().machine, id);
        assert!(dir.path().join("attempts").exists(), "what runs there goes on");
    }

    #[test]
    fn the_saved_generation_never_decreases() {
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity::open(dir.path()).unwrap();
        assert_eq!(identity.membership.generation(), 0);
        identity.membership.save_generation(7).unwrap();
        identity.membership.save_generation(3).unwrap();
        assert_eq!(identity.membership.generation(), 7);
    }

    /// Agents of older releases made lock files without a mark.
    #[test]
    fn an_empty_lock_file_from_an_older_release_keeps_the_identity() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(LOCK), "").unwrap();
        fs::write(dir.path().join(MACHINE), "0123456789abcdef0123456789abcdef").unwrap();
        assert!(!Identity::open(dir.path()).unwrap().fresh);
        assert!(!fs::read_to_string(dir.path().join(LOCK)).unwrap().is_empty());
    }

    #[test]
    fn the_node_name_survives_a_hostname_change() {
        let name = |given, busy| name_of(Some("n1".into()), given, "new-host", busy);
        let (kept, note) = name(None, false);
        assert!(kept == "n1" && note.unwrap().contains("new-host"));
        assert_eq!(name(Some("n1"), true), ("n1".into(), None));
        let (kept, note) = name(Some("n2"), true);
        assert!(kept == "n1" && note.unwrap().contains("n2"), "its jobs go on");
        assert_eq!(name(Some("n2"), false), ("n2".into(), None));
        assert_eq!(name_of(None, None, "new-host", false), ("new-host".into(), None));
    }

    #[test]
    fn a_hidden_proc_sys_fails_with_advice_to_set_proc_subset() {
        boot_id(Path::new(PROC)).unwrap();
        let proc = tempfile::tempdir().unwrap();
        let message = boot_id(proc.path()).unwrap_err().to_string();
        assert!(message.contains("ProcSubset=all"), "{message}");
        fs::create_dir(proc.path().join("sys")).unwrap();
        assert!(matches!(boot_id(proc.path()), Err(Error::Io { .. })), "something else");
    }

    #[test]
    fn a_malformed_node_id_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(MACHINE), "zz").unwrap();
        assert!(matches!(Identity::open(dir.path()), Err(Error::BadMachine { .. })));
    }
}
