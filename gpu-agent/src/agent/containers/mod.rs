//! Containers of attempts. A container runtime sets up the file system, and each rank enters it by itself. Runtime
//! calls can be slow, so each runs in its own thread.

mod image_cache;
mod pause;
mod pinning;
mod pull_errors;
mod runtime_commands;
mod status;
pub mod subprocess;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::{Duration, Instant};

use proto::{Client, v1};
use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Notify, watch};

use super::core::Event;
use super::core::part::{Container, ContainerRoot};
use super::data_dir::attempts::Attempts;
use super::node::privileges::probe;
use crate::clock::wall_ms;
use crate::ipc::record::{Failure, Pid};
use crate::job::working_dir::is_image_dir;
use crate::sys::disk_space::DiskSpace;
use image_cache::{CacheLimits, ImageCache};
use runtime_commands::{BindMount, ContainerRuntime, candidates};
pub use runtime_commands::{RuntimeContext, RuntimeKind};
pub use status::EngineStatus;

/// How long an image stays after its last use.
pub const DEFAULT_IMAGE_TTL: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The node label whose value names the container runtime.
pub const LABEL: &str = "containers";
/// In the agent's directory.
const DIR: &str = "containers";
/// Suffix of a lock file's name, after the attempt's token.
const LOCK: &str = ".lock";
/// How often to search for a container runtime.
const DETECT_INTERVAL: Duration = Duration::from_secs(60);
/// The delay after a failed probe doubles up to the maximum.
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);
/// How often to clean up after earlier attempts.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3_600);
/// How long an attempt waits for another one with the same image before it counts as fetching it.
const PULL_REPORT_DELAY: Duration = Duration::from_secs(1);
const PULL_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Delays between retries of a pull that failed with a network error.
const PULL_RETRY_DELAYS_SECS: [u64; 6] = [1, 5, 15, 30, 60, 120];

/// The container runtimes that an agent may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuntimeChoice {
    None,
    Any,
    Only(RuntimeKind),
}

impl RuntimeChoice {
    /// Apptainer runs an image's environment scripts with the caller's uid, so root uses it only on request.
    fn allow(self, kind: RuntimeKind, is_root: bool) -> bool {
        match self {
            RuntimeChoice::None => false,
            RuntimeChoice::Any => !is_root || kind != RuntimeKind::Apptainer,
            RuntimeChoice::Only(only) => only == kind,
        }
    }
}

/// The agent's container configuration.
pub struct Setup {
    pub programs: RuntimeChoice,
    pub status: watch::Sender<EngineStatus>,
    pub site: RuntimeContext,
    pub keep_images: Duration,
    /// Bytes; `None` = as much as the disk has.
    pub image_space: Option<u64>,
    pub node_mounts: Vec<BindMount>,
    pub attempts: Attempts,
    pub shim: Vec<OsString>,
    /// What holds ranks together, as the shim's probe calls it.
    pub containment: &'static str,
}

/// Clones share the state.
#[derive(Clone)]
pub struct Containers(Arc<Shared>);

struct Shared {
    setup: Setup,
    events: UnboundedSender<Event>,
    client: Client,
    runtime: Handle,
    doubted: Notify,
    /// Never held for long, because the event loop locks it.
    state: Mutex<State>,
    images: Mutex<ImageCache>,
    /// Held while a runtime is probed.
    trial: Mutex<()>,
}

#[derive(Default)]
struct State {
    program: Option<Arc<dyn ContainerRuntime>>,
    is_doubted: bool,
    /// The engine in the node's label. Until the first probe ends, it is the previous agent's.
    advertised: Option<RuntimeKind>,
    retry: Option<Retry>,
    tidied: Option<Instant>,
    /// Attempts that have a container or wait for one, with its image; empty = an earlier agent made it.
    held: BTreeMap<u64, String>,
    /// The locks that keep this agent's container holders alive, by token.
    locks: BTreeMap<u64, File>,
    /// One lock per image, so that only one attempt at a time checks for it and pulls it.
    turns: BTreeMap<String, Arc<Mutex<()>>>,
}

/// When to probe again, unless other engines are installed by then.
struct Retry {
    engines: Vec<RuntimeKind>,
    at: Instant,
    delay: Duration,
}

/// The directory for an agent's containers.
pub fn dir_of(agent: &Path) -> PathBuf {
    agent.join(DIR)
}

/// The file in that directory whose lock keeps the holder of an attempt's container.
pub fn lock_in(dir: &Path, token: u64) -> PathBuf {
    dir.join(format!("{token}{LOCK}"))
}

/// The tokens of the attempts that have a lock file.
fn locks_in(dir: &Path) -> impl Iterator<Item = u64> {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(|file| file.file_name().to_str()?.strip_suffix(LOCK)?.parse().ok())
}

impl Containers {
    pub fn new(setup: Setup, events: UnboundedSender<Event>, client: Client, runtime: Handle) -> Self {
        let images = Mutex::new(ImageCache::open(&setup.site.dir));
        let previous = EngineStatus::load(&setup.site.dir).engine();
        let advertised = previous.filter(|kind| setup.programs.allow(*kind, setup.site.is_root));
        let state = Mutex::new(State { advertised, ..State::default() });
        let (doubted, trial) = (Notify::new(), Mutex::new(()));
        Self(Arc::new(Shared { setup, events, client, runtime, doubted, state, images, trial }))
    }

    /// The engine for the node's label.
    pub fn advertised(&self) -> Option<RuntimeKind> {
        self.state().advertised
    }

    /// Why an installed engine does not work, for `ares nodes`.
    pub fn warning(&self) -> Option<String> {
        match &*self.0.setup.status.borrow() {
            EngineStatus::Failed(why) => Some(format!("cannot run containers: {why}")),
            _ => None,
        }
    }

    /// Creates an attempt's container, and reports progress as events.
    pub fn make(&self, token: u64, node_id: u32, body: v1::JobBody) {
        let image = proto::image::pullable(&body.image);
        self.state().held.insert(token, image.clone());
        let containers = self.clone();
        let started = in_thread(move || {
            let container =
                containers.made(token, node_id, &image, &body).map_or_else(Container::Failed, Container::Made);
            if containers.wants(token) {
                containers.tell(token, container);
            } else {
                containers.end(token);
            }
        });
        if let Err(error) = started {
            self.tell(
                token,
                Container::Failed(Failure::node_fault(format!("failed to start a thread for its container: {error}"))),
            );
        }
    }

    /// Ends the containers of attempts that are over.
    pub fn forget(&self, tokens: &[u64]) {
        let mut state = self.state();
        let held: Vec<u64> = tokens.iter().copied().filter(|token| state.held.remove(token).is_some()).collect();
        drop(state);
        if !held.is_empty() {
            let containers = self.clone();
            // If no thread can be spawned, the periodic cleanup removes the containers.
            let _ = in_thread(move || held.into_iter().for_each(|token| containers.end(token)));
        }
    }

    /// Detects and announces a working runtime, removes containers of earlier agents, and evicts old images.
    pub async fn watch(self) {
        if self.0.setup.programs == RuntimeChoice::None {
            self.0.setup.status.send_replace(EngineStatus::Missing);
            return;
        }
        loop {
            let containers = self.clone();
            let _ = tokio::task::spawn_blocking(move || containers.look()).await;
            let wait = self.state().retry.as_ref().map_or(DETECT_INTERVAL, |retry| retry.delay.min(DETECT_INTERVAL));
            tokio::select! {
                () = self.0.doubted.notified() => self.state().is_doubted = true,
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// Call this after a start that failed through the node's fault.
    pub fn request_recheck(&self, token: u64) {
        if self.wants(token) {
            self.0.doubted.notify_one();
        }
    }

    fn look(&self) {
        let mut state = self.state();
        let (known, is_doubted) = (state.program.clone(), std::mem::take(&mut state.is_doubted));
        drop(state);
        let works = |program: &Arc<dyn ContainerRuntime>| !is_doubted || self.try_out(&**program).is_ok();
        let program = known.filter(works).or_else(|| self.find());
        if let Some(program) = &program {
            self.tidy(&**program);
        }
        let kind = program.as_ref().map(|program| program.kind());
        self.state().program = program;
        if let Some(kind) = kind {
            self.state().retry = None;
            self.set_status(EngineStatus::Working(kind));
        }
        let before = std::mem::replace(&mut self.state().advertised, kind);
        if kind != before {
            match kind {
                Some(kind) => tracing::info!(program = kind.as_str(), "containers are available on this node"),
                None => tracing::warn!("containers are no longer available on this node"),
            }
            let _ = self.0.events.send(Event::Equipped(kind));
        }
    }

    fn find(&self) -> Option<Arc<dyn ContainerRuntime>> {
        let Setup { programs, site, .. } = &self.0.setup;
        let may_be = |kind: &RuntimeKind| programs.allow(*kind, site.is_root);
        let here: Vec<RuntimeKind> =
            RuntimeKind::ALL.into_iter().filter(may_be).filter(|kind| kind.is_installed()).collect();
        let last =
            self.state().retry.as_ref().filter(|retry| retry.engines == here).map(|retry| (retry.at, retry.delay));
        if last.is_some_and(|(at, _)| Instant::now() < at) {
            return None;
        }
        if last.is_none()
            && site.is_root
            && RuntimeKind::Apptainer.is_installed()
            && here.iter().all(|kind| *kind == RuntimeKind::Apptainer)
        {
            tracing::warn!(
                "apptainer runs the scripts of a job's image as root, and is used only with --containers apptainer: \
                 install Docker or podman unless all users are trusted with root"
            );
        }
        match self.first_working(&here) {
            Ok(program) => return Some(program),
            Err(_) if here.is_empty() => self.set_status(EngineStatus::Missing),
            Err(why) => {
                if last.is_none() {
                    tracing::warn!(
                        why,
                        "the container runtime is installed but unusable; sudo ares doctor suggests a fix"
                    );
                }
                self.set_status(EngineStatus::Failed(why));
            }
        }
        let delay = last.map_or(INITIAL_RETRY_DELAY, |(_, delay)| (delay * 2).min(MAX_RETRY_DELAY));
        self.state().retry = Some(Retry { engines: here, at: Instant::now() + delay, delay });
        None
    }

    /// Probes the engines in order. The error has each one's message, on a single line.
    fn first_working(&self, engines: &[RuntimeKind]) -> Result<Arc<dyn ContainerRuntime>, String> {
        let site = &self.0.setup.site;
        site.make().map_err(|error| format!("{}: {error}", site.dir.display()))?;
        let mut errors = BTreeMap::new();
        for program in engines.iter().flat_map(|kind| candidates(*kind, site)) {
            let Err(error) = self.try_out(&*program) else { return Ok(program.into()) };
            // Later candidates are fallbacks, whose errors would hide the cause.
            errors.entry(program.kind().as_str()).or_insert_with(|| error.replace('\n', " "));
        }
        Err(errors.iter().map(|(engine, error)| format!("{engine}: {error}")).collect::<Vec<_>>().join("; "))
    }

    fn set_status(&self, status: EngineStatus) {
        if self.0.setup.status.send_replace(status.clone()) != status {
            status.save(&self.0.setup.site.dir);
        }
    }

    /// A job can arrive before the first probe ends, because the label survives a restart.
    fn await_first_probe(&self, token: u64) {
        let is_probing = || *self.0.setup.status.borrow() == EngineStatus::Unknown;
        if is_probing() {
            // Extends the attempt's start timeout.
            self.tell(token, Container::Fetching);
        }
        while is_probing() && self.wants(token) {
            std::thread::sleep(PULL_POLL_INTERVAL);
        }
    }

    /// Makes a container, enters it as a rank would, and ends it.
    fn try_out(&self, program: &dyn ContainerRuntime) -> Result<(), String> {
        let Setup { shim, containment, .. } = &self.0.setup;
        let _trial = self.0.trial.lock().unwrap_or_else(PoisonError::into_inner);
        self.release(program, 0)?;
        let tried = program
            .empty()
            .and_then(|image| self.hold(program, 0, &image, &[]))
            .and_then(|holder| probe(shim, containment, Some(holder)));
        let ended = self.release(program, 0);
        tried.and(ended)
    }

    /// Makes a container, which lasts as long as this agent or a rank in it.
    fn hold(
        &self,
        program: &dyn ContainerRuntime,
        token: u64,
        image: &str,
        shown: &[BindMount],
    ) -> Result<Pid, String> {
        let path = lock_in(&self.0.setup.site.dir, token);
        let lock = pause::create_lock(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        self.state().locks.insert(token, lock);
        program.hold(&self.name(token), image, &path, shown)
    }

    /// Removes a container. Its holder exits even if the runtime fails.
    fn release(&self, program: &dyn ContainerRuntime, token: u64) -> Result<(), String> {
        let ended = program.end(&self.name(token));
        self.let_go(token);
        ended
    }

    fn let_go(&self, token: u64) {
        let _ = fs::remove_file(lock_in(&self.0.setup.site.dir, token));
        self.state().locks.remove(&token);
    }

    fn made(&self, token: u64, node_id: u32, image: &str, body: &v1::JobBody) -> Result<ContainerRoot, Failure> {
        // The job may have been stored by a release that did not check it.
        if let Some(why) = proto::image::fault(&body.image) {
            return Err(Failure { node_fault: false, is_permanent: true, why: format!("image: {why}") });
        }
        self.await_first_probe(token);
        let program = self.state().program.clone();
        let program = program.ok_or_else(|| Failure::node_fault("this node cannot run containers".into()))?;
        let version = if image.contains('@') {
            self.fetch(&*program, token, image)?;
            image.to_owned()
        } else {
            self.fetch_pinned(&*program, token, node_id, image)?
        };
        let held = self.hold(&*program, token, &version, &self.shown(body)).and_then(root);
        held.map_err(|stderr| {
            self.end(token);
            let is_node_fault = self.try_out(&*program).is_err();
            if is_node_fault {
                self.0.doubted.notify_one();
            }
            let why = format!("{} failed to create a container from image {image}: {stderr}", program.kind().as_str());
            Failure { node_fault: is_node_fault, is_permanent: false, why }
        })
    }

    /// Returns once the image is here.
    fn fetch(&self, program: &dyn ContainerRuntime, token: u64, image: &str) -> Result<(), Failure> {
        self.keep_for(token, image);
        let turn = self.turn(image);
        let _turn = self.await_turn(&turn, token)?;
        if program.bytes(image).is_some() {
            self.images().used(image, wall_ms());
            return Ok(());
        }
        self.pull(program, token, image)
    }

    /// Notes the name under which an attempt needs its image, which keeps the image and its pull from being dropped.
    fn keep_for(&self, token: u64, image: &str) {
        if let Some(held) = self.state().held.get_mut(&token) {
            image.clone_into(held);
        }
    }

    /// Pulls an image that is not here. The caller holds its turn.
    fn pull(&self, program: &dyn ContainerRuntime, token: u64, image: &str) -> Result<(), Failure> {
        self.tell(token, Container::Fetching);
        self.make_room(program);
        // Record the image before the pull, in case the agent exits meanwhile.
        self.images().fetched(image, 0, wall_ms());
        let fetched = self.retry_patiently(image, |is_wanted| program.fetch(image, is_wanted));
        let Some(bytes) = program.bytes(image) else {
            self.images().removed(image);
            // The engine may take a name that is not in its store for something else.
            return fetched.and_then(|()| Err(pull_errors::classify(image, "the image is missing after the pull")));
        };
        self.images().fetched(image, bytes, wall_ms());
        fetched
    }

    fn turn(&self, image: &str) -> Arc<Mutex<()>> {
        self.state().turns.entry(image.to_owned()).or_default().clone()
    }

    fn await_turn<'a>(&self, turn: &'a Mutex<()>, token: u64) -> Result<MutexGuard<'a, ()>, Failure> {
        let began = Instant::now();
        let mut is_reported = false;
        loop {
            match turn.try_lock() {
                Ok(turn) => return Ok(turn),
                Err(TryLockError::Poisoned(turn)) => return Ok(turn.into_inner()),
                Err(TryLockError::WouldBlock) => {}
            }
            if !self.wants(token) {
                return Err(Failure::node_fault("the attempt is over".into()));
            }
            if began.elapsed() > PULL_REPORT_DELAY && !std::mem::replace(&mut is_reported, true) {
                self.tell(token, Container::Fetching);
            }
            std::thread::sleep(PULL_POLL_INTERVAL);
        }
    }

    /// Repeats a call to the image's registry after network errors, as long as an attempt needs the image.
    fn retry_patiently<T>(
        &self,
        image: &str,
        call: impl Fn(&dyn Fn() -> bool) -> Result<T, String>,
    ) -> Result<T, Failure> {
        let is_wanted = || self.state().held.values().any(|held| held == image);
        let mut waits = PULL_RETRY_DELAYS_SECS.into_iter();
        loop {
            let stderr = match call(&is_wanted) {
                Ok(value) => return Ok(value),
                Err(stderr) => stderr,
            };
            let failure = pull_errors::classify(image, &stderr);
            let is_over = failure.node_fault || failure.is_permanent || !is_wanted();
            let Some(wait_s) = waits.next().filter(|_| !is_over) else { return Err(failure) };
            tracing::warn!(image, wait_s, "{}; retrying the pull", failure.why);
            std::thread::sleep(Duration::from_secs(wait_s));
        }
    }

    /// Ends the containers of attempts that are over, which an earlier agent or a failed call left, and removes old images.
    fn tidy(&self, program: &dyn ContainerRuntime) {
        let mut state = self.state();
        if state.tidied.is_some_and(|at| at.elapsed() < CLEANUP_INTERVAL) {
            return;
        }
        state.tidied = Some(Instant::now());
        drop(state);
        let names = program.names().unwrap_or_else(|stderr| {
            tracing::warn!(
                program = program.kind().as_str(),
                said = stderr,
                "failed to list the containers of earlier jobs; skipping cleanup"
            );
            Vec::new()
        });
        let listed = names.iter().filter_map(|name| name.strip_prefix(&self.names())?.parse::<u64>().ok());
        // Apptainer does not list a container whose holder has ended.
        for token in listed.chain(locks_in(&self.0.setup.site.dir)).collect::<BTreeSet<u64>>() {
            if self.0.setup.attempts.may_run(token) {
                self.state().held.entry(token).or_default();
                continue;
            }
            let is_ours = self.state().held.get(&token).is_some_and(|image| !image.is_empty());
            if !is_ours {
                self.state().held.remove(&token);
                self.end_with(program, token);
            }
        }
        self.make_room(program);
    }

    /// Removes images that no attempt here uses, as far as they are too old or take too much room.
    fn make_room(&self, program: &dyn ContainerRuntime) {
        let space = program.store().and_then(|store| DiskSpace::at(&store).ok());
        let to_free = space.and_then(|space| space.to_free()).unwrap_or(0);
        let Setup { keep_images, image_space, .. } = self.0.setup;
        let in_use = self.state().held.values().cloned().collect();
        let bounds = CacheLimits { keep: keep_images, bytes: image_space };
        let excess = self.images().to_evict(bounds, to_free, &in_use, wall_ms());
        for image in excess {
            match program.remove(&image) {
                Err(stderr) if program.bytes(&image).is_some() => {
                    tracing::warn!(image, said = stderr, "failed to remove an old image")
                }
                _ => {
                    tracing::info!(image, "an old image was removed");
                    self.images().removed(&image);
                }
            }
        }
    }

    fn end(&self, token: u64) {
        let program = self.state().program.clone();
        match program {
            Some(program) => self.end_with(&*program, token),
            None => self.let_go(token),
        }
    }

    fn end_with(&self, program: &dyn ContainerRuntime, token: u64) {
        if let Err(stderr) = self.release(program, token) {
            tracing::warn!(token, said = stderr, "failed to remove the container of an ended attempt");
        }
    }

    /// The paths that the runtime must mount itself if the container cannot be modified from outside.
    fn shown(&self, body: &v1::JobBody) -> Vec<BindMount> {
        let attempts = self.0.setup.attempts.root();
        let cwd = Some(Path::new(&body.cwd)).filter(|cwd| cwd.is_absolute() && !is_image_dir(cwd));
        let work = self.0.setup.attempts.shown_in_container(body);
        let same = [Some(attempts), cwd, work.as_deref()].into_iter().flatten();
        let same = same.map(|path| (path.to_owned(), path.to_owned()));
        let mounts = body.mounts.iter().map(|mount| (PathBuf::from(&mount.source), PathBuf::from(&mount.target)));
        self.0.setup.node_mounts.iter().cloned().chain(same).chain(mounts).collect()
    }

    fn tell(&self, token: u64, container: Container) {
        let _ = self.0.events.send(Event::Container { token, container });
    }

    fn wants(&self, token: u64) -> bool {
        self.state().held.contains_key(&token)
    }

    /// The beginning of the names of this agent's containers.
    fn names(&self) -> String {
        format!("ares-{}-", self.0.setup.site.id)
    }

    /// The name of an attempt's container. Probes use token 0.
    fn name(&self, token: u64) -> String {
        format!("{}{token}", self.names())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn images(&self) -> MutexGuard<'_, ImageCache> {
        self.0.images.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn root(holder: Pid) -> Result<ContainerRoot, String> {
    let env = pause::variables(holder).map_err(|error| format!("the image's variables: {error}"))?;
    Ok(ContainerRoot { holder, env })
}

fn in_thread(work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    std::thread::Builder::new().name("container".into()).spawn(work).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_uses_apptainer_only_on_request() {
        let allowed = |programs: RuntimeChoice, is_root| RuntimeKind::ALL.map(|kind| programs.allow(kind, is_root));
        assert_eq!(allowed(RuntimeChoice::Any, true), [true, true, false]);
        assert_eq!(allowed(RuntimeChoice::Any, false), [true; 3]);
        assert_eq!(allowed(RuntimeChoice::Only(RuntimeKind::Apptainer), true), [false, false, true]);
    }
}
