//! The value of `--allow-accounts`: which accounts may connect to a server.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use nix::unistd::{Uid, User};

use crate::socket_owner::Owner;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AllowedAccounts {
    /// Every account, also on other machines.
    #[default]
    All,
    /// Root, the account of this process and these uids, on this machine only.
    Local(BTreeSet<u32>),
}

impl AllowedAccounts {
    pub const OWN: Self = Self::Local(BTreeSet::new());

    /// Without `--allow-accounts`. An open cluster runs any caller's commands, so it is shared only on request.
    pub fn by_default(is_secure: bool, has_insecure_flag: bool) -> Self {
        if is_secure || has_insecure_flag { Self::All } else { Self::OWN }
    }

    pub fn allows(&self, owner: Owner) -> bool {
        match (self, owner) {
            (Self::All, _) => true,
            (Self::Local(uids), Owner::Uid(uid)) => uid == 0 || uid == Uid::effective().as_raw() || uids.contains(&uid),
            (Self::Local(_), Owner::Closed | Owner::Unknown) => false,
        }
    }

    /// Also allows this account, if it exists.
    pub fn with(mut self, account: Option<&str>) -> Self {
        if let Self::Local(uids) = &mut self {
            uids.extend(account.and_then(uid_of));
        }
        self
    }
}

fn uid_of(account: &str) -> Option<u32> {
    account.parse().ok().or_else(|| Some(User::from_name(account).ok()??.uid.as_raw()))
}

impl FromStr for AllowedAccounts {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.trim() == "all" {
            return Ok(Self::All);
        }
        let unknown = |name| format!("there is no account {name:?}; use own, all, or names or uids such as ann,1007");
        let names = text.split(',').map(str::trim).filter(|name| *name != "own");
        names.map(|name| uid_of(name).ok_or_else(|| unknown(name))).collect::<Result<_, _>>().map(Self::Local)
    }
}

/// Writes uids, so that parsing the text needs no directory service.
impl fmt::Display for AllowedAccounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Local(uids) = self else { return f.write_str("all") };
        f.write_str("own")?;
        uids.iter().try_for_each(|uid| write!(f, ",{uid}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_allow_list_admits_only_its_own_uids() {
        let list: AllowedAccounts = "root, 52001".parse().unwrap();
        assert_eq!(list.to_string().parse(), Ok(list.clone()));
        for uid in [0, Uid::effective().as_raw(), 52_001] {
            assert!(list.allows(Owner::Uid(uid)), "{uid}");
        }
        for other in [Owner::Uid(52_002), Owner::Closed, Owner::Unknown] {
            assert!(!list.allows(other) && AllowedAccounts::All.allows(other), "{other:?}");
        }
        for invalid in ["", "own,", "no such account"] {
            assert!(invalid.parse::<AllowedAccounts>().is_err(), "{invalid:?}");
        }
    }
}
