//! Federate: the cluster's name and its partners. No key changes, and no job.
//!
//! Refuses INVALID_SPEC, LIMIT, INVITATION_REFUSED, NOT_FOUND, and CONFLICT: the cluster has no name, a name or an id is
//! taken, or a cluster with partners would get another name.

use super::names::is_slug;
use crate::command::{Code, Rejection, Reply};
use crate::ctx::DONE;
use crate::federation::{Federate, INVITATION_MS};
use crate::lease::clip;
use crate::record::{Partner, PartnerInvitation, Whereabouts};
use crate::state::State;

const PARTNERS: usize = 128;
const INVITATIONS: usize = 128;
/// Of one partner.
const ADDRESSES: usize = 16;
const ADDRESS_BYTES: usize = 300;

pub(super) fn apply(state: &mut State, change: &Federate) -> Result<Reply, Rejection> {
    match change {
        Federate::Set { name, region } => set(state, name.as_ref(), region.as_ref())?,
        Federate::Invite { secret } => invite(state, secret)?,
        Federate::Admit { secret, name, partner } => admit(state, secret, name, partner)?,
        Federate::Join { name, partner } => {
            check_new(state, name, partner, false)?;
            state.partners.insert(name.clone(), partner.clone());
        }
        Federate::Heard { cluster, place } => heard(state, cluster, place)?,
        Federate::Leave { name } => {
            let cluster = state.partners.get(name).map(|partner| partner.cluster).ok_or_else(|| unknown(name))?;
            state.partners.remove(name);
            end_invitation(state, &cluster);
        }
    }
    DONE
}

fn refuse(code: Code, detail: impl Into<String>) -> Result<(), Rejection> {
    Err(Rejection::new(code, detail.into()))
}

fn unknown(name: &str) -> Rejection {
    Rejection::new(Code::NotFound, format!("there is no partner {:?}", clip(name)))
}

fn set(state: &mut State, name: Option<&String>, region: Option<&String>) -> Result<(), Rejection> {
    name.map_or(Ok(()), |name| check_slug("name", name))?;
    region.filter(|region| !region.is_empty()).map_or(Ok(()), |region| check_slug("region", region))?;
    let own = &mut state.meta.federation;
    if name.is_some_and(|name| *name != own.name) && !state.partners.is_empty() {
        return refuse(Code::Conflict, format!("partners know this cluster as {}: leave them first", own.name));
    }
    own.name = name.unwrap_or(&own.name).clone();
    own.region = region.unwrap_or(&own.region).clone();
    Ok(())
}

fn invite(state: &mut State, secret: &[u8; 32]) -> Result<(), Rejection> {
    check_named(state)?;
    let now_ms = state.meta.clock_ms;
    let live = state.meta.federation.invitations.iter().filter(|invitation| invitation.ends_ms > now_ms);
    if live.clone().count() >= INVITATIONS {
        return refuse(Code::Limit, format!("{INVITATIONS} invitations for clusters are open, which is the limit"));
    }
    if live.clone().any(|invitation| invitation.secret == *secret) {
        return refuse(Code::Conflict, "another invitation has this secret");
    }
    let new = PartnerInvitation { secret: *secret, ends_ms: now_ms.saturating_add(INVITATION_MS), used_by: None };
    state.meta.federation.invitations = live.cloned().chain([new]).collect();
    Ok(())
}

fn admit(state: &mut State, secret: &[u8; 32], name: &str, partner: &Partner) -> Result<(), Rejection> {
    let is_shown = |invitation: &PartnerInvitation| {
        invitation.secret == *secret
            && invitation.ends_ms > state.meta.clock_ms
            && invitation.used_by.is_none_or(|cluster| cluster == partner.cluster)
    };
    let Some(at) = state.meta.federation.invitations.iter().position(is_shown) else {
        return refuse(Code::InvitationRefused, "the invitation has ended, was used, or is not this cluster's");
    };
    check_new(state, name, partner, state.meta.federation.invitations[at].used_by.is_some())?;
    state.meta.federation.invitations[at].used_by = Some(partner.cluster);
    state.partners.insert(name.to_owned(), partner.clone());
    Ok(())
}

fn heard(state: &mut State, cluster: &[u8; 16], place: &Whereabouts) -> Result<(), Rejection> {
    let name = state.partner(cluster).map(|(name, _)| name.clone()).ok_or_else(|| unknown("of this id"))?;
    check_addresses(&place.addresses)?;
    state.partners.update(&name, |partner| partner.place = place.clone());
    end_invitation(state, cluster);
    Ok(())
}

fn end_invitation(state: &mut State, used_by: &[u8; 16]) {
    state.meta.federation.invitations.retain(|invitation| invitation.used_by != Some(*used_by));
}

/// `is_again`: the same cluster repeats a join that it could not finish.
fn check_new(state: &State, name: &str, partner: &Partner, is_again: bool) -> Result<(), Rejection> {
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
        return refuse(Code::Conflict, format!("both clusters have the name {name}"));
    }
    match state.partner(&partner.cluster) {
        Some((known, _)) if is_again && known == name => Ok(()),
        Some((known, _)) => refuse(Code::Conflict, format!("{own} has this partner already, as {known}")),
        None if state.partners.contains(&name.to_owned()) => {
            refuse(Code::Conflict, format!("{own} has another partner with the name {name}"))
        }
        None if state.partners.len() >= PARTNERS => {
            refuse(Code::Limit, format!("{own} has {PARTNERS} partners, the limit"))
        }
        None => Ok(()),
    }
}

fn check_named(state: &State) -> Result<(), Rejection> {
    if state.meta.federation.name.is_empty() { refuse(Code::Conflict, "this cluster has no name yet") } else { Ok(()) }
}

fn check_slug(what: &str, text: &str) -> Result<(), Rejection> {
    if is_slug(text) {
        return Ok(());
    }
    refuse(Code::InvalidSpec, format!("a cluster's {what} must be 1 to 64 of a-z 0-9 . _ -, not {:?}", clip(text)))
}

fn check_addresses(addresses: &[String]) -> Result<(), Rejection> {
    let is_one = |address: &String| address.len() <= ADDRESS_BYTES && address.bytes().all(|it| it.is_ascii_graphic());
    if (1..=ADDRESSES).contains(&addresses.len()) && addresses.iter().all(is_one) {
        return Ok(());
    }
    refuse(
        Code::InvalidSpec,
        format!("a partner has 1 to {ADDRESSES} addresses, each up to {ADDRESS_BYTES} bytes of ASCII"),
    )
}
