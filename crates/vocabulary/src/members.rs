//! Whom a tenant's lists admit in a secure cluster, and to which tenant a job goes that names none.

/// In any access list: all users, or all tenants.
pub const EVERYONE: &str = "*";
/// In a list of members: the users whom no tenant names. A new secure cluster's default tenant has it.
pub const UNLISTED: &str = "@unlisted";
/// The tenant of partner clusters' jobs, unless an admin names another.
pub const GUEST_TENANT: &str = "guests";

/// The users that one tenant names.
#[derive(Clone, Copy, Debug)]
pub struct Lists<'a> {
    pub tenant: &'a str,
    pub members: &'a [String],
    pub owners: &'a [String],
    pub default_for: &'a [String],
}

/// Whether this entry of a list stands for several users.
pub fn is_wildcard(entry: &str) -> bool {
    entry == EVERYONE || entry == UNLISTED
}

pub fn has(list: &[String], name: &str) -> bool {
    list.iter().any(|listed| listed == name)
}

/// Whether these members include the user. `all` has the lists of every tenant.
pub fn admits<'a>(members: &[String], user: &str, mut all: impl Iterator<Item = Lists<'a>>) -> bool {
    if has(members, user) || has(members, EVERYONE) {
        return true;
    }
    let names_user =
        |lists: Lists<'_>| has(lists.members, user) || has(lists.owners, user) || has(lists.default_for, user);
    has(members, UNLISTED) && !all.any(names_user)
}

/// The tenants that name the user as a member or an owner.
pub fn tenants_of<'a>(user: &str, all: impl Iterator<Item = Lists<'a>>) -> impl Iterator<Item = &'a str> {
    all.filter(move |lists| has(lists.members, user) || has(lists.owners, user)).map(|lists| lists.tenant)
}

/// The tenant that takes the user's jobs in place of the default tenant, whose members are given. With several, the user
/// must choose, because each has its own budget.
pub fn only_tenant_of<'a>(
    user: &str,
    default_members: &[String],
    all: impl Iterator<Item = Lists<'a>> + Clone,
) -> Option<&'a str> {
    if admits(default_members, user, all.clone()) {
        return None;
    }
    let mut own = tenants_of(user, all);
    let first = own.next()?;
    if own.next().is_some() { None } else { Some(first) }
}
