//! Permits for the output of jobs. A replica signs one for a person who may read it. Agents verify it offline, and
//! ask the leader only whether its grant was revoked.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use prost::Message;
use prost::bytes::Bytes;
use trust::{Ca, Certificate, Role, TlsError, is_signed};

use crate::v1::{Permit, PermitTerms, ReadJobsRequest};

/// How long a permit holds, in ms.
const PERMIT_TTL_MS: i64 = 10 * 60_000;

/// The permits that were verified last. One permit comes with the calls for many tasks, and a signature takes longer to
/// verify than such a call to answer.
static VERIFIED: Mutex<VecDeque<(Ca, Vec<u8>)>> = Mutex::new(VecDeque::new());
const MAX_VERIFIED: usize = 64;

impl ReadJobsRequest {
    pub const MAX_JOBS: usize = 128;
}

/// What the replica signs. Its key signs other things, too.
fn message(terms: &[u8]) -> Vec<u8> {
    [b"ares permit: ".as_slice(), terms].concat()
}

impl Permit {
    /// `by`: the certificate of the replica that gives it.
    pub fn sign(terms: &PermitTerms, by: &Certificate) -> Result<Self, TlsError> {
        let terms = terms.encode_to_vec();
        let signature = by.sign(&message(&terms))?;
        let certificates = by.chain.iter().map(|der| Bytes::copy_from_slice(der)).collect();
        Ok(Self { terms: terms.into(), signature: signature.into(), certificates })
    }

    /// The terms, if a replica of this cluster signed them. They may have expired.
    pub fn verify(&self, ca: Ca) -> Result<PermitTerms, &'static str> {
        if !self.is_signed(ca) {
            return Err("the permit was not issued by a replica of this cluster");
        }
        PermitTerms::decode(&self.terms[..]).map_err(|_| "the permit can't be read")
    }

    fn is_signed(&self, ca: Ca) -> bool {
        let verified = || VERIFIED.lock().unwrap_or_else(PoisonError::into_inner);
        let whole = (ca, self.encode_to_vec());
        if verified().contains(&whole) {
            return true;
        }
        if !is_signed(Role::Replica, ca, &message(&self.terms), &self.signature, &self.certificates) {
            return false;
        }
        let mut verified = verified();
        verified.truncate(MAX_VERIFIED - 1);
        verified.push_front(whole);
        true
    }

    /// For how long it still opens the output of this attempt, or why it does not. `now_unix_ms`: the cluster's time.
    pub fn left(&self, token: u64, now_unix_ms: i64, ca: Ca) -> Result<Duration, &'static str> {
        self.left_for(|terms| terms.tokens.contains(&token), now_unix_ms, ca)
    }

    /// Like [`Permit::left`], for whatever `covers` looks for in the terms.
    pub fn left_for(
        &self,
        covers: impl FnOnce(&PermitTerms) -> bool,
        now_unix_ms: i64,
        ca: Ca,
    ) -> Result<Duration, &'static str> {
        let terms = self.verify(ca)?;
        if !covers(&terms) {
            return Err("the permit is for another job");
        }
        let left_ms = terms.given_unix_ms.saturating_add(PERMIT_TTL_MS).saturating_sub(now_unix_ms);
        // The replica's clock may be ahead. One that was set back since prolongs no permit for long.
        if !(1..=2 * PERMIT_TTL_MS).contains(&left_ms) {
            return Err("the permit has expired");
        }
        Ok(Duration::from_millis(left_ms.unsigned_abs()))
    }

    /// Whether it is also for steps. Only for a permit that [`Permit::left`] takes.
    pub fn opens_steps(&self) -> bool {
        PermitTerms::decode(&self.terms[..]).is_ok_and(|terms| terms.steps)
    }
}

#[cfg(test)]
mod tests {
    use trust::Authority;

    use super::*;

    const NOW: i64 = 1_800_000_000_000;

    fn by(authority: &Authority, role: Role, tokens: Vec<u64>) -> Permit {
        let terms = PermitTerms { tokens, given_unix_ms: NOW, ..Default::default() };
        Permit::sign(&terms, &authority.issue(role).unwrap()).unwrap()
    }

    #[test]
    fn a_permit_is_valid_only_for_its_job_and_until_it_expires() {
        let authority = Authority::generate().unwrap();
        let permit = by(&authority, Role::Replica, vec![7, 9]);
        let left_s = |token, now_ms| permit.left(token, now_ms, authority.ca()).map(|left| left.as_secs());
        assert_eq!((left_s(7, NOW), left_s(9, NOW + 599_000), left_s(7, NOW - 30_000)), (Ok(600), Ok(1), Ok(630)));
        assert_eq!(left_s(8, NOW), Err("the permit is for another job"));
        for now_ms in [NOW + PERMIT_TTL_MS, NOW + 10 * PERMIT_TTL_MS, NOW - 10 * PERMIT_TTL_MS, 0] {
            assert_eq!(left_s(7, now_ms), Err("the permit has expired"), "{now_ms}");
        }
    }

    #[test]
    fn only_permits_signed_by_the_clusters_replicas_are_accepted() {
        let (authority, other) = (Authority::generate().unwrap(), Authority::generate().unwrap());
        let permit = by(&authority, Role::Replica, vec![7]);
        let of_agent = by(&authority, Role::Agent, vec![7]);
        let forged = [
            Permit { terms: by(&authority, Role::Replica, vec![8]).terms, ..permit.clone() },
            Permit { certificates: permit.certificates.clone(), ..of_agent.clone() },
            Permit { certificates: Vec::new(), ..permit.clone() },
            of_agent,
            by(&other, Role::Replica, vec![7]),
            Permit::default(),
        ];
        assert!(permit.left(7, NOW, authority.ca()).is_ok());
        assert!(permit.left(7, NOW, other.ca()).is_err(), "it was verified for one cluster only");
        for forged in forged {
            for token in [7, 8] {
                let refused = forged.left(token, NOW, authority.ca()).unwrap_err();
                assert_eq!(refused, "the permit was not issued by a replica of this cluster", "{forged:?}");
            }
        }
    }
}
