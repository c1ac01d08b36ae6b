//! Who is admitted until a restore is confirmed. The backup's roles and tokens may have been revoked since, an admin's
//! too. So only running jobs get in, and those who can read the CA key anyway.

use std::sync::LazyLock;

use proto::{error, reason};
use statemachine::auth::rbac::ROOT;
use statemachine::{State, Token};
use tonic::Status;
use trust::socket_owner;

use super::authenticate::{AuthMethod, Person, adoption_pending};

static REPLICA_ACCOUNT: LazyLock<Option<String>> = LazyLock::new(socket_owner::current_account);

pub(super) fn check_admitted(person: &Person, state: &State) -> Result<(), Status> {
    if !state.is_restore_unconfirmed() {
        return Ok(());
    }
    match person.by {
        AuthMethod::Key => Ok(()),
        AuthMethod::Account if person.name == ROOT || REPLICA_ACCOUNT.as_ref() == Some(&person.name) => Ok(()),
        // The attempt may have ended since the backup.
        AuthMethod::Job(_, attempt) | AuthMethod::Guest(_, attempt) if is_unreported(state, attempt) => {
            Err(adoption_pending())
        }
        AuthMethod::Job(..) | AuthMethod::Guest(..) => Ok(()),
        _ => Err(refusal(person)),
    }
}

/// Whether none of the attempt's nodes has reported since the restore.
fn is_unreported(state: &State, attempt: Token) -> bool {
    let Some((lease, reconciliation)) = state.leases.get(&attempt).zip(state.meta.reconciliation.as_ref()) else {
        return false;
    };
    lease.value.parts.iter().all(|part| reconciliation.awaited.contains(&part.node))
}

pub(crate) fn refusal(caller: impl std::fmt::Display) -> Status {
    let what = format!("the cluster was restored from a backup, and refuses {caller} until an admin confirms that");
    error::refusal(reason::RESTORE_UNCONFIRMED, what)
}
