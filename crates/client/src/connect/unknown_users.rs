//! Warns about user names without an account, which are probably typos.

use std::io;

use job_runtime::accounts;
use proto::{Client, names};

/// The warning for names without an account on a replica's host, whose accounts are cluster users.
pub fn remark(client: &Client, names: Vec<String>) -> Option<String> {
    let is_replicas = client.servers().iter().any(|server| names::is_near(server));
    if is_replicas { without_account(names) } else { None }
}

fn without_account(names: Vec<String>) -> Option<String> {
    let looked = names.into_iter().map(|name| Ok((!accounts::exists(&name)?, name)));
    let looked: Vec<(bool, String)> = looked.collect::<io::Result<_>>().ok()?;
    let strangers: Vec<String> = looked.into_iter().filter_map(|(is_one, name)| is_one.then_some(name)).collect();
    (!strangers.is_empty()).then(|| {
        let names = strangers.join(", ");
        format!(
            "This machine has no account {names}: check the spelling, unless the name is used on other hosts or in \
             tokens."
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_without_an_account_get_a_warning() {
        let warning = |names: &[&str]| without_account(names.iter().map(|name| (*name).to_owned()).collect());
        assert_eq!(warning(&["root"]), None);
        assert!(
            warning(&["root", "no-such", "nor-this"])
                .is_some_and(|warning| warning.contains("account no-such, nor-this:"))
        );
    }
}
