//! Which reasons a command may clear when it ends the drains or holds of a whole range.

use std::collections::BTreeMap;

/// Groups members by their reasons, and returns the groups that the command must leave alone.
///
/// Only a reason that all members share is certainly the one that the operator means. An empty reason is never kept.
pub fn to_keep<T>(members: impl IntoIterator<Item = (T, String)>) -> BTreeMap<String, Vec<T>> {
    let mut groups = BTreeMap::<String, Vec<T>>::new();
    for (member, reason) in members {
        groups.entry(reason).or_default().push(member);
    }
    let reasons_differ = groups.len() > 1;
    groups.retain(|reason, _| reasons_differ && !reason.is_empty());
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_clears_only_a_reason_that_all_members_share() {
        let kept = |reasons: &[&str]| {
            let members = reasons.iter().map(|reason| (*reason).to_owned()).enumerate();
            to_keep(members).into_values().flatten().collect::<Vec<_>>()
        };
        assert_eq!(kept(&["fan", "fan", "driver"]), [2, 0, 1]);
        assert_eq!(kept(&["", "fan", ""]), [1]);
        assert_eq!(kept(&["driver", "fan"]), [0, 1]);
        assert_eq!(kept(&["fan", "", "fan"]), [0, 2]);
        assert_eq!(kept(&["driver", "driver"]), [0; 0]);
    }
}
