//! What raising the cluster to the latest feature level changes for this site.

use statemachine::State;

const IN_EVERY_CLUSTER: [&str; 3] = [
    "jobs: a new job's own directory persists across its attempts",
    "jobs: one that lost a process for lack of memory fails",
    "files: keep-files in the policy says how long they stay, and a full quota makes new jobs wait",
];

const IN_A_SECURE_CLUSTER: [&str; 4] = [
    "new tenants, preempting classes and reservations: an omitted list admits nobody, and * admits all",
    "tenants: members admits users to that tenant alone, and no longer to those below it",
    "keys: a new one below /user/ is its creator's",
    "services: a removed one's name stays its user's",
];

/// One line for each setting and each default; none at the latest level.
pub(super) fn describe(state: &State) -> Vec<String> {
    if state.is_at_latest_level() {
        return Vec::new();
    }
    let settings = state.settings_to_migrate().into_iter();
    let mut lines: Vec<String> = settings.map(|setting| format!("{}: {}", setting.subject, setting.change)).collect();
    if let Some(name) = state.default_partition() {
        lines.push(format!(
            "partition {name}: its nodes and time limits also bind ares submit, Python, HTTP and services"
        ));
    }
    for (name, refusal) in state.services_refused_after_migration() {
        lines.push(format!("service {name}: deploy it anew first, or its next instance will be refused: {refusal}"));
    }
    lines.extend(IN_EVERY_CLUSTER.map(str::to_owned));
    if state.is_secure() {
        lines.extend(IN_A_SECURE_CLUSTER.map(str::to_owned));
    }
    lines
}
