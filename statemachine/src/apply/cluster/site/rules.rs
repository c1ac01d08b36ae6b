//! The part of ApplySite that replaces the site's rules.

use std::collections::BTreeMap;

use vocabulary::rules::MAX_RULES;
use vocabulary::site::RULES;

use super::{at, changed_names};
use crate::command::{Code, Command, Rejection};
use crate::record::Rule;
use crate::state::State;

/// Takes the rules out of the state, so that they keep nothing from being pruned. `store` checks their names again.
pub(super) fn take(state: &mut State) -> Vec<Rule> {
    let rules = state.stated_rules().cloned().collect();
    let positions: Vec<u32> = state.rules.iter().map(|(position, _)| *position).collect();
    for position in positions {
        state.rules.remove(&position);
    }
    rules
}

/// Call this once the tenants, classes and partitions are final.
pub(super) fn store(state: &mut State, mut rules: Vec<Rule>) -> Result<(), Rejection> {
    rules.sort_by(|one, other| one.name.cmp(&other.name));
    if let Some([twice, _]) = rules.array_windows().find(|[one, next]| one.name == next.name) {
        return Err(at(RULES, &twice.name)(Rejection::new(Code::InvalidSpec, "two rules have this name")));
    }
    let mut positions = (0..).take(MAX_RULES);
    for rule in rules {
        let refuse = at(RULES, &rule.name);
        if rule.is_derived {
            return Err(refuse(Rejection::new(Code::InvalidSpec, "a site cannot state a derived rule")));
        }
        state.check_rule(&rule).map_err(at(RULES, &rule.name))?;
        for stored in std::iter::once(rule.clone()).chain(rule.rules_for_gpu_sizes()) {
            let Some(position) = positions.next() else {
                let detail =
                    format!("the limit is {MAX_RULES} rules, counting one more for each GPU size that one caps");
                return Err(refuse(Rejection::new(Code::Limit, detail)));
            };
            state.rules.insert(position, stored);
        }
    }
    Ok(())
}

/// One audit record for each rule that differs.
pub(super) fn audit_notes(before: &[Rule], after: &[Rule]) -> Vec<Command> {
    let described = |rules: &[Rule]| -> BTreeMap<String, String> {
        rules.iter().map(|rule| (rule.name.clone(), rule.to_string())).collect()
    };
    let after = described(after);
    let note = |name: String| {
        let change = after.get(&name).map_or_else(|| "removed".to_owned(), |text| format!("set: {text}"));
        Command::Note { subject: format!("rule {name}"), change }
    };
    changed_names(&described(before), &after).into_iter().map(note).collect()
}
