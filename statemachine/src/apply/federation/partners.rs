//! Federate: the cluster's name and its partners. `lend` and `host` have the two sides of loans.
//!
//! Refuses INVALID_SPEC, LIMIT, INVITATION_REFUSED, NOT_FOUND, and CONFLICT: the cluster has no name, a name or an id is
//! taken, or a cluster with partners would get another name.

use std::collections::{BTreeMap, BTreeSet};

use vocabulary::Cause;

use super::{host, lend};
use vocabulary::members::GUEST_TENANT;

use crate::apply::cluster::tenant;
use crate::apply::interning::is_slug;
use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, Reply, SetTenant};
use crate::federation::{Federate, INVITATION_TTL_MS, MAX_ADDRESSES, MAX_PARTNERS};
use crate::id::Token;
use crate::record::{GuestKey, Hosting, Partner, PartnerEndpoints, PartnerInvitation};
use crate::state::State;
use crate::text::clip;

const MAX_INVITATIONS: usize = 128;
const MAX_ADDRESS_BYTES: usize = 300;
/// Maximum number of prices, and of data sets, since every summary carries both.
const MAX_ADVERTISED_ITEMS: usize = 32;

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, change: &Federate) -> Result<Reply, Rejection> {
    match change {
        Federate::Set { name, region } => set_identity(state, name.as_ref(), region.as_ref())?,
        Federate::Invite { secret } => create_invitation(state, secret)?,
        Federate::Admit { secret, name, partner } => admit_partner(state, secret, name, partner)?,
        Federate::Join { name, partner } => {
            check_new_partner(state, name, partner, false)?;
            state.partners.insert(name.clone(), partner.clone());
        }
        Federate::Heard { cluster, place } => record_endpoints(state, cluster, place)?,
        Federate::Leave { name } => end_partnership(state, name)?,
        Federate::Left { name } => {
            host::dismiss_guests(state, ctx, partner_id(state, name)?, &format!("{name} has ended the partnership"));
            end_partnership(state, name)?;
        }
        Federate::Advertise { prices, data } => set_advertised(state, prices.as_ref(), data.as_ref())?,
        Federate::Host { name, hosting } => set_hosting(state, name, hosting.as_ref())?,
        Federate::WriteOff { name } => write_off_loans(state, ctx, name)?,
        Federate::Lend(lends) => lend::lend_jobs(state, ctx, lends),
        Federate::Learn { name, statement } => lend::apply_statement(state, ctx, name, statement),
        Federate::TakeBack { name, loans } => {
            let remark = format!("{name} was not heard within the job's --return-after");
            lend::take_back_loans(state, ctx, partner_id(state, name)?, loans, &remark);
        }
        Federate::TakeIn { name, intake } => host::apply_intake(state, ctx, name, intake),
        Federate::Lapse(jobs) => host::expire_guests(state, ctx, jobs),
    }
    DONE
}

fn partner_id(state: &State, name: &String) -> Result<[u8; 16], Rejection> {
    state.partners.get(name).map(|partner| partner.cluster).ok_or_else(|| unknown_partner(name))
}

fn end_partnership(state: &mut State, name: &String) -> Result<(), Rejection> {
    let home = partner_id(state, name)?;
    // The partner stays until its loans are settled.
    if state.has_dealings(name) {
        state.partners.update(name, |partner| partner.is_leaving = true);
        return Ok(());
    }
    let filed: Vec<Token> = state.guests_of(home, true).map(|(loan, _)| loan).collect();
    for loan in filed {
        state.guests.remove(&GuestKey { home, is_filed: true, loan });
    }
    state.partners.remove(name);
    end_invitation(state, &home);
    Ok(())
}

/// Writes off a partner's loans. The partner stays registered, so that it learns of this if it returns.
fn write_off_loans(state: &mut State, ctx: &mut Ctx<'_>, name: &String) -> Result<(), Rejection> {
    match partner_id(state, name) {
        Ok(partner) => {
            let loans: Vec<Token> = state.loans_to(partner).map(|(_, _, loan)| loan.id).collect();
            let remark = format!("{} wrote {name} off", ctx.actor);
            lend::take_back_loans(state, ctx, partner, &loans, &remark);
            host::dismiss_guests(state, ctx, partner, &remark);
        }
        // A restored cluster has heard of it from another partner.
        Err(_) if state.meta.federation.asking.contains(name) => {}
        Err(unknown) => return Err(unknown),
    }
    state.lose_partner_history(name);
    lend::stop_asking(state, ctx, name);
    Ok(())
}

fn set_advertised(
    state: &mut State,
    prices: Option<&BTreeMap<String, u32>>,
    data: Option<&BTreeSet<String>>,
) -> Result<(), Rejection> {
    let own = &mut state.meta.federation;
    let prices = prices.unwrap_or(&own.prices).clone();
    let data = data.unwrap_or(&own.data).clone();
    if prices.len().max(data.len()) > MAX_ADVERTISED_ITEMS {
        return refuse(
            Code::Limit,
            format!("a cluster has at most {MAX_ADVERTISED_ITEMS} prices, and as many data sets"),
        );
    }
    prices.keys().try_for_each(|name| check_slug("GPU type", name))?;
    data.iter().try_for_each(|name| check_slug("data set", name))?;
    own.prices = prices;
    own.data = data;
    Ok(())
}

fn set_hosting(state: &mut State, name: &String, hosting: Option<&Hosting>) -> Result<(), Rejection> {
    partner_id(state, name)?;
    if let Some(Hosting { account, tenant }) = hosting {
        if state.partners.get(name).is_some_and(|partner| partner.is_leaving) {
            return refuse(Code::Conflict, format!("the partnership with {name} is ending: join it again afterwards"));
        }
        if !is_valid_account(account) {
            let what = "must be 1 to 64 of letters, digits and . _ - @, and not root";
            return refuse(Code::InvalidSpec, format!("account is {:?}, {what}", clip(account)));
        }
        match state.index.tenant_by_name.get(tenant) {
            // An admin who accepts guests has admitted their account there, but not to a team's tenant.
            Some(id) if state.is_closed_by_default() && tenant == GUEST_TENANT && !state.is_member(account, *id) => {
                let members = Some(vec![format!("+{account}")]);
                tenant::set(state, &SetTenant { name: tenant.clone(), members, ..SetTenant::default() })?;
            }
            Some(id) => tenant::check_member(state, account, *id)?,
            None => {
                let members = if state.is_closed_by_default() { Some(vec![account.clone()]) } else { None };
                tenant::set(state, &SetTenant { name: tenant.clone(), create: true, members, ..SetTenant::default() })?;
            }
        }
    }
    state.partners.update(name, |partner| partner.hosting = hosting.cloned());
    Ok(())
}

fn is_valid_account(name: &str) -> bool {
    (1..=64).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-@".contains(c))
        && name != "root"
}

fn refuse(code: Code, detail: impl Into<String>) -> Result<(), Rejection> {
    Err(Rejection::new(code, detail.into()))
}

fn unknown_partner(name: &str) -> Rejection {
    Rejection::new(Code::NotFound, format!("there is no partner {:?}", clip(name)))
}

fn set_identity(state: &mut State, name: Option<&String>, region: Option<&String>) -> Result<(), Rejection> {
    if let Some(name) = name {
        check_slug("name", name)?;
    }
    if let Some(region) = region
        && !region.is_empty()
    {
        check_slug("region", region)?;
    }
    let own = &mut state.meta.federation;
    if name.is_some_and(|name| *name != own.name) && !state.partners.is_empty() {
        return refuse(Code::Conflict, format!("partners know this cluster as {}: leave them first", own.name));
    }
    own.name = name.unwrap_or(&own.name).clone();
    own.region = region.unwrap_or(&own.region).clone();
    Ok(())
}

fn create_invitation(state: &mut State, secret: &[u8; 32]) -> Result<(), Rejection> {
    check_named(state)?;
    let now_ms = state.meta.clock_ms;
    let live = state.meta.federation.invitations.iter().filter(|invitation| invitation.ends_ms > now_ms);
    if live.clone().count() >= MAX_INVITATIONS {
        return refuse(Code::Limit, format!("{MAX_INVITATIONS} invitations for clusters are open, which is the limit"));
    }
    if live.clone().any(|invitation| invitation.secret == *secret) {
        return refuse(Code::Conflict, "another invitation has this secret");
    }
    let new = PartnerInvitation { secret: *secret, ends_ms: now_ms.saturating_add(INVITATION_TTL_MS), used_by: None };
    state.meta.federation.invitations = live.cloned().chain([new]).collect();
    Ok(())
}

fn admit_partner(state: &mut State, secret: &[u8; 32], name: &str, partner: &Partner) -> Result<(), Rejection> {
    // The cluster that has used an invitation may repeat its join.
    let found = state.meta.federation.invitations.iter().position(|invitation| {
        invitation.secret == *secret
            && invitation.ends_ms > state.meta.clock_ms
            && invitation.used_by.is_none_or(|cluster| cluster == partner.cluster)
    });
    let Some(at) = found else {
        return refuse(Code::InvitationRefused, "the invitation has ended, was used, or is not this cluster's");
    };
    check_new_partner(state, name, partner, state.meta.federation.invitations[at].used_by.is_some())?;
    state.meta.federation.invitations[at].used_by = Some(partner.cluster);
    state.partners.insert(name.to_owned(), partner.clone());
    Ok(())
}

fn record_endpoints(state: &mut State, cluster: &[u8; 16], place: &PartnerEndpoints) -> Result<(), Rejection> {
    let name = state.partner(cluster).map(|(name, _)| name.clone()).ok_or_else(|| unknown_partner("of this id"))?;
    check_addresses(&place.addresses)?;
    state.partners.update(&name, |partner| partner.place = place.clone());
    end_invitation(state, cluster);
    Ok(())
}

fn end_invitation(state: &mut State, used_by: &[u8; 16]) {
    state.meta.federation.invitations.retain(|invitation| invitation.used_by != Some(*used_by));
}

/// `is_repeated`: the same cluster repeats a join that it could not finish.
fn check_new_partner(state: &State, name: &str, partner: &Partner, is_repeated: bool) -> Result<(), Rejection> {
    check_named(state)?;
    check_slug("name", name)?;
    check_addresses(&partner.place.addresses)?;
    if !partner.given.is_empty() {
        check_addresses(&partner.given)?;
    }
    let own = &state.meta.federation.name;
    if partner.cluster == state.meta.cluster {
        return refuse(
            Code::Conflict,
            "a cluster can't be a partner of itself, or of one that was restored from its copy",
        );
    }
    if name == own {
        return conflict(Cause::ClusterNameNeeded, format!("both clusters have the name {name}"));
    }
    match state.partner(&partner.cluster) {
        Some((known, _)) if is_repeated && known == name => Ok(()),
        Some((known, _)) => conflict(Cause::AlreadyPartner, format!("{own} has this partner already, as {known}")),
        None if state.partners.contains(&name.to_owned()) => {
            conflict(Cause::PartnerNameTaken, format!("{own} has another partner with the name {name}"))
        }
        None if state.partners.len() >= MAX_PARTNERS => {
            refuse(Code::Limit, format!("{own} has {MAX_PARTNERS} partners, the limit"))
        }
        None => Ok(()),
    }
}

fn check_named(state: &State) -> Result<(), Rejection> {
    if state.meta.federation.name.is_empty() {
        conflict(Cause::ClusterNameNeeded, "this cluster has no name yet")
    } else {
        Ok(())
    }
}

fn conflict(cause: Cause, detail: impl Into<String>) -> Result<(), Rejection> {
    Err(Rejection::new(Code::Conflict, detail).with_cause(cause))
}

fn check_slug(what: &str, text: &str) -> Result<(), Rejection> {
    if is_slug(text) {
        return Ok(());
    }
    refuse(Code::InvalidSpec, format!("a cluster's {what} must be 1 to 64 of a-z 0-9 . _ -, not {:?}", clip(text)))
}

fn is_valid_address(address: &str) -> bool {
    address.len() <= MAX_ADDRESS_BYTES && address.bytes().all(|byte| byte.is_ascii_graphic())
}

fn check_addresses(addresses: &[String]) -> Result<(), Rejection> {
    if (1..=MAX_ADDRESSES).contains(&addresses.len()) && addresses.iter().all(|address| is_valid_address(address)) {
        return Ok(());
    }
    refuse(
        Code::InvalidSpec,
        format!("a partner has 1 to {MAX_ADDRESSES} addresses, each up to {MAX_ADDRESS_BYTES} bytes of ASCII"),
    )
}
