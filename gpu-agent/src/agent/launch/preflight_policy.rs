//! Checks a job's working directory, environment and program before an attempt starts. If one is missing here and
//! another node has them all, the attempt is declined so that it starts there. If no node has them, the cause is a typo
//! or a submission from outside the cluster, so the attempt starts anyway and the shim fails it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto::{Client, Message, sought, v1};
use tokio::sync::OnceCell;
use tokio::sync::mpsc::UnboundedSender;

use super::accounts::Accounts;
use super::preflight_client::HelperPool;
use super::zygote_client::Zygote;
use crate::agent::core::Event;
use crate::ipc::record::User;
use crate::job::other_dirs;
use crate::preflight::fs_probe::{ProbeResult, run_probe};
use crate::preflight::helper::PreflightRequest;
use crate::preflight::mounts::Mounts;
use crate::preflight::requirements::{UnmetRequirement, directory};

/// How long a file system has to answer. One that is mounted on demand takes a moment.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often unmet requirements are checked again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Refused jobs are readmitted after this time, in case the agent cannot detect the fix.
const REFUSAL_TTL: Duration = Duration::from_secs(600);
/// How long operators see a warning about an unmet requirement after the last job that had it.
const WARNING_TTL: Duration = Duration::from_secs(24 * 3_600);
/// How many unmet requirements are remembered, and how many a warning names.
const MAX_TRACKED: usize = 100;
const MAX_ITEMS_IN_WARNING: usize = 3;
/// How long a result is cached for attempts with the same requirements that were assigned before the check. A check
/// costs as much as a short task.
const RESULT_CACHE_TTL: Duration = Duration::from_secs(1);

/// Clones share what was missing.
#[derive(Clone)]
pub struct Preflight {
    node: Arc<str>,
    /// In a secure cluster, node warnings must not reveal what jobs use.
    is_secure: bool,
    accounts: Accounts,
    lookers: Arc<HelperPool>,
    /// The directory of all attempts.
    attempts: Arc<Path>,
    mounts: Mounts,
    missed: Arc<Mutex<BTreeMap<String, FailedCheck>>>,
    recent: Arc<Mutex<Vec<Arc<CachedCheck>>>>,
}

struct CachedCheck {
    began: Instant,
    key: (Option<User>, v1::JobBody),
    found: OnceCell<Result<(), UnmetRequirement>>,
}

#[derive(Clone)]
struct FailedCheck {
    why: String,
    /// The job with which the check is repeated.
    body: v1::JobBody,
    at: Instant,
    /// When refused jobs were last readmitted.
    tried: Instant,
}

impl Preflight {
    /// `node`: this machine's name; `dir`: the agent's own directory; `attempts`: that of all attempts.
    pub fn new(
        (node, is_secure): (&str, bool),
        dir: &Path,
        attempts: &Path,
        accounts: Accounts,
        forker: Zygote,
    ) -> Self {
        let (node, attempts, mounts) = (node.into(), attempts.into(), Mounts::open(dir));
        let lookers = Arc::new(HelperPool::new(forker));
        Self { node, is_secure, accounts, lookers, attempts, mounts, missed: Arc::default(), recent: Arc::default() }
    }

    /// The requirement for which to decline an attempt, if another node meets it or may do so. `given` is when the
    /// attempt was assigned.
    pub async fn refusal(
        &self,
        body: &v1::JobBody,
        (at, given): ((u32, u64), Instant),
        client: &Client,
    ) -> Option<UnmetRequirement> {
        // A missing account is reported elsewhere.
        let user = self.user_of(body).await?;
        let lack = self.look(user, body, given).await.err()?;
        // The job's copy is not staged yet. The launcher refuses a directory of another job, which no node may offer.
        if other_dirs::names_parents_file(body, &lack.what) || other_dirs::cwd_fault(body, &self.attempts).is_some() {
            return None;
        }
        let (mounts, cwd) = (self.mounts.clone(), PathBuf::from(&body.cwd));
        if lack.what == directory(body)
            && let Some(point) = run_probe(PREFLIGHT_TIMEOUT, move || mounts.missing(&cwd)).await.found().flatten()
        {
            let why = format!("{} is not mounted on {}", point.display(), self.node);
            return Some(self.miss(UnmetRequirement { why, ..lack }, body));
        }
        let (node_id, token) = at;
        match client.seek(v1::SeekRequest { node_id, token, lacks: lack.what.clone() }).await {
            Ok(reply) if reply.elsewhere => Some(self.miss(lack, body)),
            Ok(reply) if reply.later => Some(UnmetRequirement { what: String::new(), ..lack }),
            Ok(_) => None,
            Err(error) => {
                let why = format!("{}, and checking other nodes failed: {error}", lack.why);
                Some(UnmetRequirement { what: String::new(), why })
            }
        }
    }

    /// Whether this node has all that the job needs, its user's account too.
    pub async fn meets_requirements(&self, body: &v1::JobBody) -> bool {
        match self.user_of(body).await {
            Some(user) => self.look(user, body, Instant::now()).await.is_ok(),
            None => false,
        }
    }

    fn miss(&self, lack: UnmetRequirement, body: &v1::JobBody) -> UnmetRequirement {
        tracing::warn!(lacks = %lack.what, "preflight check failed; returning the job to the queue: {}", lack.why);
        let mut missed = self.missed();
        if missed.len() >= MAX_TRACKED && !missed.contains_key(&lack.what) {
            missed.pop_first();
        }
        let now = Instant::now();
        missed
            .insert(lack.what.clone(), FailedCheck { why: lack.why.clone(), body: sought(body), at: now, tried: now });
        lack
    }

    /// A warning for operators, as a clause without a full stop.
    pub fn warning(&self) -> Option<String> {
        let missed = self.missed();
        let recent = missed.iter().filter(|(_, missed)| missed.at.elapsed() < WARNING_TTL);
        let all: BTreeSet<String> = recent.map(|(what, missed)| self.remark(what, missed)).collect();
        let mut summary = all.iter().take(MAX_ITEMS_IN_WARNING).cloned().collect::<Vec<_>>().join("; ");
        if let Some(more) = all.len().checked_sub(MAX_ITEMS_IN_WARNING).filter(|more| *more > 0) {
            summary.push_str(&format!("; and {more} things more"));
        }
        (!summary.is_empty()).then(|| format!("LACKING: {summary}; jobs that need it go to other machines"))
    }

    fn remark(&self, what: &str, missed: &FailedCheck) -> String {
        if !self.is_secure {
            return missed.why.clone();
        }
        let kind = what.split(' ').next().unwrap_or_default();
        format!("the {kind} of jobs of {} (see the agent's log)", missed.body.user)
    }

    /// Rechecks unmet requirements. When one is met, triggers a new registration so that jobs are placed here again.
    pub async fn watch(self, events: UnboundedSender<Event>) {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            let all: Vec<(String, FailedCheck)> =
                self.missed().iter().map(|(what, missed)| (what.clone(), missed.clone())).collect();
            let mut is_news = false;
            for (what, missed) in all {
                let lacks = match self.user_of(&missed.body).await {
                    Some(user) => self.look(user, &missed.body, Instant::now()).await.err(),
                    None => None,
                };
                if lacks.is_none_or(|lack| lack.what != what) {
                    tracing::info!(%what, "a missing requirement is available now; accepting jobs that need it");
                    self.missed().remove(&what);
                    is_news = true;
                } else if missed.tried.elapsed() >= REFUSAL_TTL {
                    self.missed().entry(what).and_modify(|missed| missed.tried = Instant::now());
                    is_news = true;
                }
            }
            if is_news && events.send(Event::Regained).is_err() {
                return;
            }
        }
    }

    /// The user that the job runs as; `Some(None)` = the agent's own.
    async fn user_of(&self, body: &v1::JobBody) -> Option<Option<User>> {
        if !self.accounts.isolates_users() {
            return Some(self.accounts.shared_user().cloned());
        }
        let (accounts, name) = (self.accounts.clone(), body.user.clone());
        tokio::task::spawn_blocking(move || accounts.find(&name)).await.ok()?.ok()
    }

    /// Checks as the job's user. The error is the first unmet requirement.
    async fn look(&self, user: Option<User>, body: &v1::JobBody, since: Instant) -> Result<(), UnmetRequirement> {
        let look = self.shared((user.clone(), v1::JobBody { job_id: 0, ..sought(body) }), since);
        look.found.get_or_init(|| self.look_anew(user, body)).await.clone()
    }

    /// Reuses an identical check that is recent enough, or starts a new one.
    fn shared(&self, key: (Option<User>, v1::JobBody), since: Instant) -> Arc<CachedCheck> {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.retain(|look| look.began.elapsed() < RESULT_CACHE_TTL);
        if let Some(look) = recent.iter().find(|look| look.began >= since && look.key == key) {
            return look.clone();
        }
        let look = Arc::new(CachedCheck { began: Instant::now(), key, found: OnceCell::new() });
        recent.push(look.clone());
        look
    }

    async fn look_anew(&self, user: Option<User>, body: &v1::JobBody) -> Result<(), UnmetRequirement> {
        let (node, attempts) = (self.node.to_string(), self.attempts.to_path_buf());
        let question = PreflightRequest { user, node, attempts, body: sought(body).encode_to_vec() };
        match self.lookers.check(&question, PREFLIGHT_TIMEOUT).await {
            ProbeResult::Found(Ok(point)) => {
                if let Some(point) = point {
                    let mounts = self.mounts.clone();
                    tokio::task::spawn_blocking(move || mounts.note(point));
                }
                Ok(())
            }
            ProbeResult::Found(Err(lack)) => Err(lack),
            ProbeResult::NotRun => Ok(()),
            ProbeResult::Silent if body.cwd.is_empty() => Ok(()),
            ProbeResult::Silent => {
                let why = format!("the file system of {} on {} is not responding", body.cwd, self.node);
                Err(UnmetRequirement { what: directory(body), why })
            }
        }
    }

    fn missed(&self) -> MutexGuard<'_, BTreeMap<String, FailedCheck>> {
        self.missed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
