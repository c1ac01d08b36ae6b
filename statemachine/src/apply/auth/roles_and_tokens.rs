//! SetPerson assigns a role. CreateToken and RevokeToken manage access tokens.
//!
//! Refuses INVALID_SPEC, ROLE_NEEDED, CONFLICT (a name or secret that another token has), NOT_FOUND, LIMIT.

use crate::auth::rbac::{ACCOUNTS, CreateToken, ROOT};
use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, Reply};
use crate::record::{AccessToken, Person, Role};
use crate::state::State;

/// Maximum number of people with a role of their own.
const MAX_PEOPLE: usize = 100_000;
/// Maximum number of tokens, in all and of one person.
const MAX_TOKENS: usize = 10_000;
const MAX_TOKENS_PER_USER: usize = 100;
/// Longest name, in bytes.
const MAX_NAME_BYTES: usize = 64;
/// How long an expired token is kept, so that its rejection can state when it expired.
const EXPIRED_TOKEN_RETENTION_MS: u64 = 30 * 24 * 3_600_000;

pub(crate) fn set(state: &mut State, ctx: &Ctx<'_>, name: &str, role: Role) -> Result<Reply, Rejection> {
    // The first one is the cluster's founder, whom the founding replica names.
    if !state.people.is_empty() && !state.is_at_least(Role::Admin, ctx.actor) {
        let detail = format!("{} is not an admin: only admins, such as {}, grant roles", ctx.actor, state.an_admin());
        return Err(Rejection::new(Code::RoleNeeded, detail));
    }
    check_name("name", name, true)?;
    if !state.people.contains(&name.to_owned()) {
        check_not_group(state, "name", name)?;
    }
    if name == ROOT && role != Role::Admin {
        let detail = "root is always an admin: it can read the CA's key on a replica's machine";
        return Err(Rejection::new(Code::InvalidSpec, detail));
    }
    if state.people.len() >= MAX_PEOPLE && !state.people.contains(&name.to_owned()) {
        return Err(Rejection::new(Code::Limit, format!("{MAX_PEOPLE} users have roles, which is the limit")));
    }
    if state.people.is_empty() && state.meta.level >= 7 {
        state.start_secure();
    }
    state.people.insert(name.to_owned(), Person { role });
    DONE
}

pub(crate) fn create_token(state: &mut State, ctx: &Ctx<'_>, create: &CreateToken) -> Result<Reply, Rejection> {
    let CreateToken { name, user, secret, role, lasts_ms } = create;
    check_name("name", name, false)?;
    check_name("user", user, false)?;
    if ctx.actor != user && !state.is_at_least(Role::Admin, ctx.actor) {
        let admin = state.an_admin();
        let detail = format!("{} is not an admin: only admins, such as {admin}, create tokens for others", ctx.actor);
        return Err(Rejection::new(Code::RoleNeeded, detail));
    }
    let own = if user == ACCOUNTS { Role::User } else { state.role_of(user) };
    if *role == Role::None || *role > own {
        let detail = format!("{user} has the role {}: its token can't have the role {}", own.name(), role.name());
        return Err(Rejection::new(Code::RoleNeeded, detail));
    }
    if state.access.contains(name) || state.index.access.contains_key(secret) {
        let detail = format!("a token named {name:?} exists: revoke it, or choose another --name");
        return Err(Rejection::new(Code::Conflict, detail));
    }
    let now_ms = state.meta.clock_ms;
    let is_over =
        |(_, token): &(&String, &AccessToken)| token.ends_ms.saturating_add(EXPIRED_TOKEN_RETENTION_MS) <= now_ms;
    let kept: Vec<&AccessToken> = state.access.iter().filter(|row| !is_over(row)).map(|(_, token)| token).collect();
    let (all, of_user) = (kept.len(), kept.iter().filter(|token| token.user == *user).count());
    if all >= MAX_TOKENS || of_user >= MAX_TOKENS_PER_USER {
        let detail = format!(
            "there are {all} tokens, {of_user} of them {user}'s; the limits are {MAX_TOKENS} and {MAX_TOKENS_PER_USER}: revoke some"
        );
        return Err(Rejection::new(Code::Limit, detail));
    }
    let over: Vec<String> = state.access.iter().filter(is_over).map(|(name, _)| name.clone()).collect();
    over.iter().for_each(|name| state.forget_token(name));
    let ends_ms = now_ms.saturating_add(*lasts_ms);
    let token = AccessToken { user: user.clone(), secret: *secret, role: *role, ends_ms, sessions: Vec::new() };
    state.access.insert(name.clone(), token);
    state.index.access.insert(*secret, name.clone());
    DONE
}

pub(crate) fn revoke_token(state: &mut State, ctx: &Ctx<'_>, name: &str) -> Result<Reply, Rejection> {
    let unknown = || Rejection::new(Code::NotFound, format!("there is no token {name:?}: ares token list"));
    let token = state.access.get(&name.to_owned()).ok_or_else(unknown)?;
    if ctx.actor != token.user && !state.is_at_least(Role::Admin, ctx.actor) {
        let (user, admin) = (&token.user, state.an_admin());
        let detail = format!("token {name:?} is {user}'s: {user} or an admin, such as {admin}, can revoke it");
        return Err(Rejection::new(Code::RoleNeeded, detail));
    }
    // A login node could otherwise rejoin with the invitation that it has used.
    let machine = token.secret;
    state.meta.invitations.retain(|invitation| invitation.machine != Some(machine));
    state.forget_token(name);
    DONE
}

pub(crate) fn check_name(field: &str, name: &str, may_be_empty: bool) -> Result<(), Rejection> {
    let is_plain = name.chars().all(|c| !c.is_control() && !c.is_whitespace());
    if is_plain && name.len() <= MAX_NAME_BYTES && (may_be_empty || !name.is_empty()) {
        return Ok(());
    }
    let detail =
        format!("{field} has {} bytes; 1 to {MAX_NAME_BYTES} without blanks and control characters", name.len());
    Err(Rejection::new(Code::InvalidSpec, detail))
}

/// Refuses `@GROUP` in a list of users. Replicas cannot see the groups of other hosts, so it would match nobody.
pub(crate) fn check_not_group(state: &State, field: &str, name: &str) -> Result<(), Rejection> {
    let Some(group) = name.strip_prefix('@').filter(|_| state.meta.level >= 6) else { return Ok(()) };
    let group = crate::text::clip(group);
    let detail = format!(
        "{field} takes users, not the group {group:?}: list its users, which `getent group GROUP | cut -d: -f4` \
         prints, and repeat that when the group changes"
    );
    Err(Rejection::new(Code::InvalidSpec, detail))
}

impl State {
    fn forget_token(&mut self, name: &str) {
        if let Some(token) = self.access.remove(&name.to_owned()) {
            self.index.access.remove(&token.secret);
        }
    }
}
