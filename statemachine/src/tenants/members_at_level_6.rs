//! Who could submit to a tenant up to feature level 6: an empty list admitted everyone, and each list along the path
//! counted. Stored logs replay by these rules.

use crate::auth::rbac::abbreviate_names;
use crate::command::{Code, Rejection};
use crate::id::TenantId;
use crate::record::{Policy, Tenant};
use crate::state::State;

pub(crate) fn check(state: &State, user: &str, tenant: TenantId) -> Result<(), Rejection> {
    check_lists(state, user, tenant)?;
    let Some(Tenant { name, policy, .. }) = state.tenants.get(&tenant) else { return Ok(()) };
    let admits = |policy: &Policy| policy.direct_members.as_ref().is_none_or(|names| names.iter().any(|it| it == user));
    if admits(policy) || state.owners_of(tenant).any(|owner| owner == user) {
        return Ok(());
    }
    let below = state.subtree(tenant).into_iter().filter(|id| *id != tenant);
    let open = below.filter(|id| check_lists(state, user, *id).is_ok()).filter_map(|id| state.tenants.get(&id));
    let way = match abbreviate_names(open.filter(|it| admits(&it.policy)).map(|it| it.name.as_str())) {
        names if names.is_empty() => format!("{} can add {user} with --direct-members +{user}", state.an_admin()),
        names => format!("use one of its subtenants: {names}"),
    };
    Err(Rejection::new(Code::TenantDenied, format!("{user} is not a direct member of tenant {name:?}; {way}")))
}

/// Refuses a user whom the members of the tenant, or of one above it, do not include.
pub(crate) fn check_lists(state: &State, user: &str, tenant: TenantId) -> Result<(), Rejection> {
    let takes = |policy: &Policy| policy.members.is_empty() || policy.members.iter().any(|member| member == user);
    let refuses = state.tenant_chain(tenant).find(|(_, above)| !takes(&above.policy));
    let Some((id, closed)) = refuses else { return Ok(()) };
    if state.owners_of(tenant).any(|owner| owner == user) {
        return Ok(());
    }
    let members = abbreviate_names(closed.policy.members.iter().map(String::as_str));
    let owners = match abbreviate_names(state.owners_of(id)) {
        owners if owners.is_empty() => owners,
        owners => format!(" (owners: {owners})"),
    };
    let name = &closed.name;
    let admin = state.an_admin();
    let detail = format!("tenant {name:?} takes jobs of {members}{owners}, not of {user}; {admin} can add {user}");
    Err(Rejection::new(Code::TenantDenied, detail))
}
