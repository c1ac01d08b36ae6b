//! Which reasons a command may clear when it ends the drains or holds of a whole range.

use std::collections::BTreeMap;

/// Groups members by their reasons, and returns the groups that the command must leave alone.
///
/// A command on a range gives one reason to all members that had none. So the reason that more than half of them share
/// is the range's own, and any other was given for a few. An empty reason counts, but is never kept.
pub fn to_keep<T>(members: impl IntoIterator<Item = (T, String)>) -> BTreeMap<String, Vec<T>> {
    let mut groups = BTreeMap::<String, Vec<T>>::new();
    for (member, reason) in members {
        groups.entry(reason).or_default().push(member);
    }
    let all: usize = groups.values().map(Vec::len).sum();
    groups.retain(|reason, group| !reason.is_empty() && 2 * group.len() <= all);
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_clears_only_the_reason_of_its_majority() {
        let kept = |reasons: &[&str]| {
            let members = reasons.iter().map(|reason| (*reason).to_owned()).enumerate();
            to_keep(members).into_values().flatten().collect::<Vec<_>>()
        };
        assert_eq!(kept(&["driver", "fan", "driver"]), [1]);
        assert_eq!(kept(&["", "fan", ""]), [1]);
        assert_eq!(kept(&["driver", "fan"]), [0, 1]);
        assert_eq!(kept(&["driver", "", "driver"]), [0; 0]);
    }
}
