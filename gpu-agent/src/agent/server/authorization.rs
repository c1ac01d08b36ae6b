//! Decides which callers may read the output and the files of this machine's attempts, send them input, and run steps in
//! them.
//!
//! An open cluster allows all callers. A secure one requires a permit, signed by a replica that has authenticated the
//! user. On this node, where the kernel identifies a caller's account, the job's user and root need none.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use proto::{Message, error, reason, v1};
use tonic::Status;
use trust::{PeerInfo, Tls};

use crate::clock::boot_ms;

/// The account that can read all files here anyway.
pub(super) const ROOT: &str = "root";

/// The cluster's time according to the leader, since the local clock may be wrong. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ClusterTime {
    /// Offset from the boot clock, in ms; 0 = not known yet.
    ahead_ms: Arc<AtomicI64>,
}

impl ClusterTime {
    /// `unix_ms`: 0 = not stated.
    pub fn update(&self, unix_ms: i64) {
        if unix_ms > 0 {
            self.ahead_ms.store(unix_ms.saturating_sub_unsigned(boot_ms()), Ordering::Relaxed);
        }
    }

    /// `None` until the leader has reported its time.
    pub fn now_ms(&self) -> Option<i64> {
        let ahead_ms = self.ahead_ms.load(Ordering::Relaxed);
        (ahead_ms != 0).then(|| ahead_ms.saturating_add_unsigned(boot_ms()))
    }
}

pub struct Authorizer {
    /// `None` in an open cluster. It knows the replicas that were removed.
    pub tls: Option<Tls>,
    pub time: ClusterTime,
}

impl Authorizer {
    /// How long the caller may follow the attempt's output, or the refusal. `user` finds the job's user, for callers
    /// without a permit.
    pub fn authorize(
        &self,
        token: u64,
        permit: Option<&v1::Permit>,
        caller: Option<&PeerInfo>,
        user: impl FnOnce() -> Result<String, Status>,
    ) -> Result<Duration, Status> {
        let Some(tls) = &self.tls else { return Ok(Duration::MAX) };
        if let Some(permit) = permit {
            return self.check_permit(tls, permit, |terms| terms.tokens.contains(&token));
        }
        let user = user()?;
        let account = caller.and_then(|caller| caller.account.as_ref()).map(|account| &*account.name);
        let in_job = caller.is_some_and(|caller| caller.in_job);
        if account.is_some_and(|account| account == user || account == ROOT && !in_job) {
            return Ok(Duration::MAX);
        }
        let caller = account.map_or_else(
            || "the request has no permit".to_owned(),
            |account| format!("you are {account} (by the account on its machine)"),
        );
        let user = if user.is_empty() { "its user" } else { &user };
        let what = format!(
            "the job is {user}'s, and {caller}: only {user} can read its output, or, with a permit, a tenant \
             owner or an operator"
        );
        Err(error::refusal(reason::NOT_OWNER, what))
    }

    /// Whether the permit lets an operator or a tenant's owner list the attempt's steps or, with `is_signal`, signal them.
    pub fn is_manager(&self, token: u64, permit: Option<&v1::Permit>, is_signal: bool) -> bool {
        let covers = |terms: &v1::PermitTerms| terms.managed_tokens.contains(&token) && (terms.signals || !is_signal);
        self.tls.as_ref().zip(permit).is_some_and(|(tls, permit)| self.check_permit(tls, permit, covers).is_ok())
    }

    /// Requires a permit for exactly this tree.
    pub fn authorize_tree(&self, tree: &v1::Tree, permit: Option<&v1::Permit>) -> Result<(), Status> {
        let Some(tls) = &self.tls else { return Ok(()) };
        let permit = permit.ok_or_else(|| error::refusal(reason::NOT_OWNER, "the request has no permit"))?;
        self.check_permit(tls, permit, |terms| terms.tree.as_ref() == Some(tree)).map(drop)
    }

    fn check_permit(
        &self,
        tls: &Tls,
        permit: &v1::Permit,
        covers: impl FnOnce(&v1::PermitTerms) -> bool,
    ) -> Result<Duration, Status> {
        let no_contact = || Status::unavailable("this machine has not heard from the cluster since its agent started");
        let now_ms = self.time.now_ms().ok_or_else(no_contact)?;
        let refused = |why: &str| error::refusal(reason::NOT_OWNER, why);
        if trust::signer(&permit.certificates).is_some_and(|replica| tls.is_revoked(&replica)) {
            return Err(refused("the permit was issued by a replica that was removed from the cluster"));
        }
        permit.left_for(covers, now_ms, tls.ca()).map_err(refused)
    }

    /// Refuses steps to a caller that is admitted for other things. Steps can do all that the job's user can.
    pub fn check_steps(&self, permit: Option<&v1::Permit>) -> Result<(), Status> {
        if self.tls.is_none() || permit.is_some_and(v1::Permit::opens_steps) {
            return Ok(());
        }
        Err(error::refusal(reason::NOT_OWNER, "the request has no permit to run commands in the job: use ares exec"))
    }
}

/// Refuses input from an operator or a tenant's owner, who may only read: a job such as `bash` runs its input. Call it
/// besides [`Authorizer::authorize`], which verifies the permit.
pub fn check_input(permit: Option<&v1::Permit>) -> Result<(), Status> {
    let terms = permit.and_then(|permit| v1::PermitTerms::decode(&permit.terms[..]).ok()).unwrap_or_default();
    // The grant of the job's own user needs neither a higher role nor a tenant.
    let is_own = terms.grant.is_none_or(|grant| grant.role == "user" && grant.tenant.is_empty());
    if is_own { Ok(()) } else { Err(error::refusal(reason::NOT_OWNER, "only the job's user can send its input")) }
}

#[cfg(test)]
mod tests {
    use proto::Failure;
    use trust::{Account, Authority, Role, Via};

    use super::*;

    const NOW: i64 = 1_800_000_000_000;

    fn by(account: &str) -> PeerInfo {
        let account = Account { name: account.into(), is_system: false };
        PeerInfo { from: None, via: Via::Plain, key: None, account: Some(account), in_job: false }
    }

    /// The reason of a refusal; empty: there is none.
    fn refusal(readers: &Authorizer, token: u64, permit: Option<&v1::Permit>, caller: Option<&PeerInfo>) -> String {
        let admitted = readers.authorize(token, permit, caller, || Ok("alice".to_owned()));
        admitted.err().map(|status| Failure::from(status).reason).unwrap_or_default()
    }

    #[test]
    fn a_read_permit_for_another_users_job_does_not_allow_input() {
        let replica = Authority::generate().unwrap().issue(Role::Replica).unwrap();
        for (role, tenant, may_send) in [("user", "", true), ("user", "vision", false), ("operator", "", false)] {
            let grant = v1::Grant { role: role.into(), tenant: tenant.into(), ..Default::default() };
            let terms = v1::PermitTerms { grant: Some(grant), ..Default::default() };
            let permit = v1::Permit::sign(&terms, &replica).unwrap();
            assert_eq!(check_input(Some(&permit)).is_ok(), may_send, "{role} {tenant}");
        }
    }

    #[test]
    fn a_managers_permit_opens_neither_output_nor_commands() {
        let authority = Authority::generate().unwrap();
        let readers = Authorizer { tls: Tls::for_client(authority.ca()).ok(), time: ClusterTime::default() };
        readers.time.update(NOW);
        for signals in [false, true] {
            let terms = v1::PermitTerms { managed_tokens: vec![7], signals, given_unix_ms: NOW, ..Default::default() };
            let permit = v1::Permit::sign(&terms, &authority.issue(Role::Replica).unwrap()).unwrap();
            let allowed =
                [(7, false), (7, true), (8, false)].map(|(token, it)| readers.is_manager(token, Some(&permit), it));
            assert_eq!(allowed, [true, signals, false]);
            assert_eq!(refusal(&readers, 7, Some(&permit), None), reason::NOT_OWNER.name);
            assert!(readers.check_steps(Some(&permit)).is_err());
        }
    }

    #[test]
    fn a_permit_for_one_directory_authorizes_nothing_else() {
        let authority = Authority::generate().unwrap();
        let tree = |token, path: &str| v1::Tree { token, path: path.into(), name: String::new() };
        let terms = v1::PermitTerms { tree: Some(tree(7, "out")), given_unix_ms: NOW, ..Default::default() };
        let permit = v1::Permit::sign(&terms, &authority.issue(Role::Replica).unwrap()).unwrap();
        let readers = Authorizer { tls: Tls::for_client(authority.ca()).ok(), time: ClusterTime::default() };
        readers.time.update(NOW);
        let trees = [tree(7, "out"), tree(7, "."), tree(8, "out"), v1::Tree { name: "a".into(), ..tree(7, "out") }];
        assert_eq!(trees.map(|tree| readers.authorize_tree(&tree, Some(&permit)).is_ok()), [true, false, false, false]);
        assert!(readers.authorize_tree(&tree(7, "out"), None).is_err());
        assert_eq!(refusal(&readers, 7, Some(&permit), None), reason::NOT_OWNER.name);
    }

    #[test]
    fn a_secure_cluster_requires_a_permit_or_the_job_owners_account() {
        let authority = Authority::generate().unwrap();
        let terms = v1::PermitTerms { tokens: vec![7], given_unix_ms: NOW, ..Default::default() };
        let permit = v1::Permit::sign(&terms, &authority.issue(Role::Replica).unwrap()).unwrap();
        let tls = Tls::for_client(authority.ca()).unwrap();
        let readers = Authorizer { tls: Some(tls.clone()), time: ClusterTime::default() };
        let status = readers.authorize(7, Some(&permit), None, || unreachable!("it shows a permit")).unwrap_err();
        assert_eq!(status.code(), tonic::Code::Unavailable, "it can't tell the permit's end");
        readers.time.clone().update(NOW);
        readers.time.update(0);
        let left = readers.authorize(7, Some(&permit), None, || unreachable!("it shows a permit")).unwrap();
        assert!((500..=600).contains(&left.as_secs()), "{left:?}");
        let not_owner = reason::NOT_OWNER.name;
        assert_eq!(refusal(&readers, 8, Some(&permit), Some(&by("alice"))), not_owner);
        for (caller, refused) in [
            (None, not_owner),
            (Some(PeerInfo { account: None, ..by("") }), not_owner),
            (Some(PeerInfo { in_job: true, ..by(ROOT) }), not_owner),
            (Some(by("bob")), not_owner),
            (Some(by("alice")), ""),
            (Some(by("root")), ""),
        ] {
            assert_eq!(refusal(&readers, 7, None, caller.as_ref()), refused, "{caller:?}");
        }
        let bob = readers.authorize(7, None, Some(&by("bob")), || Ok("alice".to_owned())).unwrap_err();
        assert!(bob.message().starts_with("the job is alice's, and you are bob"), "{bob}");
        let open = Authorizer { tls: None, time: ClusterTime::default() };
        assert_eq!(refusal(&open, 7, None, None), "");
        let terms = v1::PermitTerms { steps: true, ..terms.clone() };
        let for_steps = v1::Permit::sign(&terms, &authority.issue(Role::Replica).unwrap()).unwrap();
        let runs = |permit: Option<&v1::Permit>| readers.check_steps(permit).is_ok();
        assert_eq!([None, Some(&permit), Some(&for_steps)].map(runs), [false, false, true]);
        assert!(open.check_steps(None).is_ok());

        let of_replica = |id| v1::Permit::sign(&terms, &authority.issue_to_replica(id, &[]).unwrap()).unwrap();
        tls.revoke_replicas([trust::key_of_replica(3)]);
        for (id, refused) in [(2, ""), (3, not_owner)] {
            assert_eq!(refusal(&readers, 7, Some(&of_replica(id)), None), refused, "replica {id}");
        }
    }
}
