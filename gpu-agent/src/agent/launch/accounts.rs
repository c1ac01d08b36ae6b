//! Chooses the account that a job runs as: its submitter's in a secure cluster, one for all jobs elsewhere and with
//! `--run-as`. If the submitter has no account here that may run jobs, the job is refused with a reason that begins
//! with [`ACCOUNT`]. The leader then sends jobs of that user elsewhere, until this agent registers anew.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::io;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use job_runtime::accounts::{LOOKUP_TIMEOUT, Lookups, passwd_entry};
use nix::unistd::{Gid, Uid, geteuid, getgrouplist};
use tokio::sync::mpsc::UnboundedSender;
use trust::socket_owner::{NOBODY, min_user_uid};

use crate::agent::core::Event;
use crate::ipc::record::User;

/// The reason prefix that the leader recognises.
pub const ACCOUNT: &str = "ACCOUNT";
/// How often missing accounts are looked up again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long operators see a warning about a refusal.
const WARNING_TTL: Duration = Duration::from_secs(24 * 3_600);
/// How many refused users are remembered, and how many a warning names.
const MAX_REFUSED_USERS: usize = 1_000;
const MAX_USERS_IN_WARNING: usize = 3;

/// Why no job of a user runs here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// There is no account for it.
    Account(String),
    /// The directory service does not answer.
    Unknown(String),
}

/// Clones share what was refused.
#[derive(Clone, Debug)]
pub struct Accounts {
    rule: Rule,
    refused: Arc<Mutex<BTreeMap<String, (String, Instant)>>>,
}

#[derive(Clone, Debug)]
enum Rule {
    /// All jobs run as this user; `None` = as the agent's own.
    Shared(Option<User>),
    Submitters(AccountPolicy),
}

/// What decides whether a submitter's account may run jobs here.
#[derive(Clone, Debug)]
struct AccountPolicy {
    /// This node's name.
    node: String,
    /// The agent's own account, if it is not root: it can't take another one's rights.
    own: Option<String>,
    root_jobs: bool,
    /// Lower uids are those of system accounts.
    least_uid: u32,
}

impl Accounts {
    pub fn shared(user: Option<User>) -> Self {
        Self { rule: Rule::Shared(user), refused: Arc::default() }
    }

    /// Each job runs as its submitter. `node`: this machine's name; `root_jobs`: root is one of them.
    pub fn per_submitter(node: &str, root_jobs: bool) -> Self {
        let own = (!geteuid().is_root()).then(|| own_name(geteuid()));
        let judge = AccountPolicy { node: node.to_owned(), own, root_jobs, least_uid: min_user_uid() };
        Self { rule: Rule::Submitters(judge), refused: Arc::default() }
    }

    /// Whether the jobs of different users must not read each other's output.
    pub fn isolates_users(&self) -> bool {
        matches!(self.rule, Rule::Submitters(_))
    }

    /// The user that a job of `name` runs as; `None` = the agent's own.
    pub fn user_for_job(&self, name: &str) -> Result<Option<User>, Refusal> {
        let judged = self.find(name);
        if let Err(Refusal::Account(why)) = &judged {
            let mut refused = self.refused();
            if refused.len() >= MAX_REFUSED_USERS && !refused.contains_key(name) {
                refused.pop_first();
            }
            refused.insert(name.to_owned(), (why.clone(), Instant::now()));
        }
        judged
    }

    /// Like [`Self::user_for_job`], but a refusal raises no warning.
    pub fn find(&self, name: &str) -> Result<Option<User>, Refusal> {
        match &self.rule {
            Rule::Shared(user) => Ok(user.clone()),
            Rule::Submitters(judge) => judge.judge(name, look_up),
        }
    }

    /// The user that all jobs run as, if it is not the agent's own.
    pub fn shared_user(&self) -> Option<&User> {
        match &self.rule {
            Rule::Shared(user) => user.as_ref(),
            Rule::Submitters(_) => None,
        }
    }

    /// A warning for operators, as a clause without a full stop.
    pub fn warning(&self) -> Option<String> {
        let refused = self.refused();
        let recent: Vec<&str> =
            refused.values().filter(|(_, at)| at.elapsed() < WARNING_TTL).map(|(why, _)| why.as_str()).collect();
        let mut summary = recent.iter().take(MAX_USERS_IN_WARNING).copied().collect::<Vec<_>>().join("; ");
        if let Some(more) = recent.len().checked_sub(MAX_USERS_IN_WARNING).filter(|more| *more > 0) {
            summary.push_str(&format!("; the same for {more} more users"));
        }
        (!summary.is_empty()).then(|| format!("{ACCOUNT}: {summary}"))
    }

    /// Polls for missing accounts, and triggers a new registration when one appears.
    pub async fn watch(self, events: UnboundedSender<Event>) {
        let Rule::Submitters(judge) = self.rule.clone() else { return };
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            let (accounts, judge) = (self.clone(), judge.clone());
            match tokio::task::spawn_blocking(move || accounts.has_come(&judge, look_up)).await {
                Ok(true) => {
                    let _ = events.send(Event::AccountFound);
                }
                Ok(false) => {}
                Err(_) => return,
            }
        }
    }

    /// Forgets the refused users that have an account by now; true = there were some.
    fn has_come(&self, judge: &AccountPolicy, look_up: impl Fn(&str) -> io::Result<Option<User>>) -> bool {
        // Do not hold the lock during lookups, which may block.
        let names: Vec<String> = self.refused().keys().cloned().collect();
        let come: Vec<String> = names.into_iter().filter(|name| judge.judge(name, &look_up).is_ok()).collect();
        let mut refused = self.refused();
        for name in &come {
            tracing::info!(user = %name, "this user now has an account on this node; accepting their jobs");
            refused.remove(name);
        }
        !come.is_empty()
    }

    fn refused(&self) -> MutexGuard<'_, BTreeMap<String, (String, Instant)>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AccountPolicy {
    fn judge(
        &self,
        name: &str,
        look_up: impl FnOnce(&str) -> io::Result<Option<User>>,
    ) -> Result<Option<User>, Refusal> {
        let node = &self.node;
        let refused = |why: String| Err(Refusal::Account(why));
        if let Some(own) = &self.own {
            return match own == name {
                true => Ok(None),
                false => refused(format!("the agent of {node} runs as {own}, and {name} needs one that runs as root")),
            };
        }
        let found = look_up(name)
            .map_err(|error| Refusal::Unknown(format!("the account {name} can't be looked up on {node}: {error}")))?;
        match found {
            None => refused(format!("there is no account {name} on {node}: create one there")),
            Some(user) if user.uid == 0 && !self.root_jobs => refused(format!(
                "{name} is root on {node}: start its agent with --allow-root-jobs, or use another account"
            )),
            Some(user) if user.uid != 0 && (user.uid < self.least_uid || user.uid == NOBODY) => {
                refused(format!("{name} is a system account on {node}, with uid {}: use another one", user.uid))
            }
            user => Ok(user),
        }
    }
}

type LookupResult = io::Result<Option<User>>;

static LOOKUPS: Lookups = Lookups::new();

/// Looks up an account and its groups; `None` = no such account. Fails if the directory service times out.
pub fn look_up(name: &str) -> LookupResult {
    LOOKUPS.run(LOOKUP_TIMEOUT, name.to_owned(), ask)
}

/// A variable of the agent. A service or a container may lack those that a login sets: they then come from its account.
pub fn own_variable(name: &str) -> Option<String> {
    static OWN: LazyLock<Option<User>> =
        LazyLock::new(|| LOOKUPS.run(LOOKUP_TIMEOUT, String::new(), |_| ask(&own_name(geteuid()))).ok().flatten());
    let non_empty = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    match name {
        "USER" | "LOGNAME" => [name, "USER", "LOGNAME"]
            .into_iter()
            .find_map(non_empty)
            .or_else(|| Some(OWN.as_ref().map_or_else(|| geteuid().to_string(), |account| account.name.clone()))),
        "HOME" => non_empty(name).or_else(|| Some(OWN.as_ref()?.home.display().to_string())),
        "TMPDIR" => non_empty(name),
        _ => std::env::var(name).ok(),
    }
}

fn ask(name: &str) -> LookupResult {
    let Some(user) = passwd_entry(name)? else { return Ok(None) };
    let groups = getgrouplist(&CString::new(name)?, user.gid)?;
    Ok(Some(User {
        name: user.name,
        uid: user.uid.as_raw(),
        gid: user.gid.as_raw(),
        groups: groups.into_iter().map(Gid::as_raw).collect(),
        home: user.dir,
        shell: user.shell,
    }))
}

/// The name of the agent's own account. In a container it may have none: then the one that the environment names.
fn own_name(uid: Uid) -> String {
    let account = nix::unistd::User::from_uid(uid).ok().flatten().map(|user| user.name);
    account.or_else(|| std::env::var("USER").ok()).unwrap_or_else(|| uid.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accounts(name: &str) -> io::Result<Option<User>> {
        let uid = match name {
            "root" => 0,
            "daemon" => 2,
            "ann" => 1_000,
            "nobody" => NOBODY,
            "slow" => return Err(io::ErrorKind::TimedOut.into()),
            _ => return Ok(None),
        };
        let (home, shell) = (format!("/home/{name}").into(), "/bin/sh".into());
        Ok(Some(User { name: name.to_owned(), uid, gid: uid, groups: vec![uid], home, shell }))
    }

    fn judge(own: Option<&str>, root_jobs: bool) -> AccountPolicy {
        AccountPolicy { node: "gpu1".into(), own: own.map(str::to_owned), root_jobs, least_uid: 1_000 }
    }

    #[test]
    fn a_root_agent_rejects_system_and_unknown_accounts() {
        let of = |name: &str, root_jobs| judge(None, root_jobs).judge(name, accounts);
        assert_eq!(of("ann", false).unwrap().unwrap().uid, 1_000);
        assert_eq!(of("root", true).unwrap().unwrap().uid, 0);
        for (name, wanted) in [
            ("root", "--allow-root-jobs"),
            ("daemon", "daemon is a system account on gpu1"),
            ("nobody", "system account"),
            ("bob", "there is no account bob on gpu1"),
        ] {
            let Err(Refusal::Account(why)) = of(name, false) else { panic!("{name}") };
            assert!(why.contains(wanted), "{why}");
        }
        assert!(matches!(of("slow", false), Err(Refusal::Unknown(_))), "that says nothing of the account");
    }

    #[test]
    fn a_non_root_agent_accepts_only_its_own_users_jobs() {
        let agent = judge(Some("ann"), true);
        assert_eq!(agent.judge("ann", accounts), Ok(None));
        let Err(Refusal::Account(why)) = agent.judge("bob", accounts) else { panic!("it is not root") };
        assert!(why.contains("runs as ann") && why.contains("bob"), "{why}");
    }

    #[test]
    fn a_missing_account_is_reported_until_it_is_created() {
        let judge = judge(None, false);
        let known = Accounts { rule: Rule::Submitters(judge.clone()), refused: Arc::default() };
        assert!(matches!(known.user_for_job("no-such-user"), Err(Refusal::Account(_))));
        assert_eq!(known.warning().unwrap(), "ACCOUNT: there is no account no-such-user on gpu1: create one there");
        assert!(!known.has_come(&judge, |_| Ok(None)));
        assert!(known.has_come(&judge, |_| accounts("ann")));
        assert_eq!(known.warning(), None);
        assert!(!known.has_come(&judge, accounts));
    }
}
