//! The audit record of each command. Submissions have none, since a job records its user, and neither do automatic
//! actions of the leader and nodes. `node_records` covers what those do to a node.

use vocabulary::removal::is_everything;

use super::values::{Kind, Values};
use crate::apply::nodes::rename;
use crate::auth::rbac::{ACCOUNTS, CreateToken, DEFAULT_ROLE_KEY};
use crate::command::{Command, ControlJob, NewOrder, NodeOut, RemoveFiles, ShutOut, UpdateJob};
use crate::id::JobId;
use crate::record::{Partition, ServiceSettings};
use crate::state::State;
use crate::text::{clip, indexes, span};

/// An audit record that is started before its command and completed if the command is accepted.
pub struct Draft {
    subject: String,
    change: Change,
}

enum Change {
    Text(String),
    /// An object and its values before the command.
    Of(Kind, String, Option<Values>),
}

impl Draft {
    /// `None`: the command leaves no record.
    pub fn begin(state: &State, actor: &str, command: &Command) -> Option<Self> {
        let node = |id| format!("node {}", state.node_name(id));
        let set = |kind: Kind, name: &str| {
            let change = Change::Of(kind, name.to_owned(), kind.values(state, name));
            Some(Self { subject: kind.subject(name), change })
        };
        let for_machine = |replica| if replica { "a replica" } else { "a machine" };
        let (subject, change) = match command {
            Command::SetPolicy(_) => return set(Kind::Policy, ""),
            Command::SetTenant(tenant) => return set(Kind::Tenant, &tenant.name),
            Command::RemoveTenant { name } => return set(Kind::Tenant, name),
            Command::SetPriority(priority) => return set(Kind::Priority, &priority.name),
            Command::RemovePriority { name } => return set(Kind::Priority, name),
            Command::CreateReservation(create) => return set(Kind::Reservation, &create.name),
            Command::SetReservation(change) => return set(Kind::ChangedReservation, &change.name),
            Command::EndReservation { name } => return set(Kind::Reservation, name),

            Command::RegisterNode(new) => {
                let known = state.index.node_by_name.get(&new.name).copied();
                let change = match rename::former(state, new, known) {
                    Some(former) => format!("renamed from {}, at {}", former.name, new.address),
                    None if known.is_some() => return None,
                    None => format!("joined from {} with {} GPUs", new.address, new.gpus.len()),
                };
                (format!("node {}", new.name), change)
            }
            Command::RemoveNode { node: id } => (node(*id), "removed".to_owned()),
            Command::ShutOut(ShutOut::Node(id)) => (node(*id), "shut out".to_owned()),
            Command::NodeAdmin { node: id, out } if !is_machine(actor) => (node(*id), service(out.as_ref())),
            Command::GpuHealth(change) if change.is_release() => {
                (node(change.node), format!("GPU {} is sound again", change.slot))
            }
            Command::GpuAdmin { node: id, gpu, out, .. } => {
                let known = state.nodes.get(id)?;
                // A GPU that is currently missing has no slot.
                let slot = known.value.gpus.iter().position(|it| it.uuid == *gpu);
                let slot = slot.map_or_else(String::new, |slot| format!(" {slot}"));
                let missing = known.value.missing_gpus.iter().find(|it| it.uuid == *gpu);
                let change = match (out, missing) {
                    (Some(reason), _) => format!("GPU{slot} out of service (\"{reason}\")"),
                    (None, Some(missing)) => format!("the loss of {} is accepted", missing.name()),
                    (None, None) => format!("GPU{slot} is sound again"),
                };
                (node(*id), change)
            }
            Command::ConfirmDead { node: id, token } => {
                let of = token.map_or_else(String::new, |token| format!(" of the attempt with token {token}"));
                (node(*id), format!("no process{of} is alive there"))
            }
            Command::Invite(invite) => ("invitation".to_owned(), format!("made for {}", for_machine(invite.replica))),
            Command::Accept(accept) => ("invitation".to_owned(), format!("used by {}", for_machine(accept.replica))),
            Command::Restore { generation, .. } => {
                ("cluster".to_owned(), format!("goes on from a copy, as generation {generation}"))
            }
            Command::HoldRestore => ("cluster".to_owned(), "starts no job until the restore is confirmed".to_owned()),
            Command::ConfirmRestore => {
                ("cluster".to_owned(), "restore confirmed: every node is connected or off".to_owned())
            }

            Command::SetPerson { name, role } => {
                let whose = if name == DEFAULT_ROLE_KEY { "newcomers".to_owned() } else { format!("person {name}") };
                (whose, format!("role {} -> {}", state.role_of(name).name(), role.name()))
            }
            Command::CreateToken(token) => (format!("token {}", token.name), created(token)),
            Command::RevokeToken { name } => {
                let user = state.access.get(name).map_or("", |token| holder(&token.user));
                (format!("token {name}"), format!("of {user}: revoked"))
            }

            Command::Cancel { job } => (job_of_other(state, actor, *job)?, "cancelled".to_owned()),
            Command::CancelTasks { array, ranges } => {
                (job_of_other(state, actor, *array)?, format!("tasks {} cancelled", indexes(ranges)))
            }
            Command::Kill { job, ranges } => {
                let tasks = if ranges.is_empty() { String::new() } else { format!("tasks {} ", indexes(ranges)) };
                (job_of_other(state, actor, *job)?, format!("{tasks}killed"))
            }
            Command::HoldTasks { array, ranges, held } => {
                let what = if *held { "held" } else { "released" };
                (job_of_other(state, actor, *array)?, format!("tasks {} {what}", indexes(ranges)))
            }
            Command::RemoveFiles(remove) if remove.owner == actor => return None,
            Command::RemoveFiles(remove) => (format!("job {} of {}", remove.subject, remove.owner), removed(remove)),
            Command::Hold { job } => (job_of_other(state, actor, *job)?, "held".to_owned()),
            Command::Release { job } => (job_of_other(state, actor, *job)?, "released".to_owned()),
            Command::Requeue { job } => (job_of_other(state, actor, *job)?, "sent back to the queue".to_owned()),
            Command::ControlJob(control) => (job_of_other(state, actor, control.job)?, controlled(control)),
            // A push affects other users, even if the job is the operator's own.
            Command::UpdateJob(update) if update.top.is_some() => (job_of(state, update.job)?.0, updated(state, update)?),
            Command::UpdateJob(update) => (job_of_other(state, actor, update.job)?, updated(state, update)?),

            Command::DeployService(deploy) => (format!("service {}", deploy.name), deployed(&deploy.settings)),
            Command::RollbackService { name } => {
                let generation = state.service(name)?.previous.as_ref()?.generation;
                (format!("service {name}"), format!("rolled back to generation {generation}"))
            }
            Command::RemoveService { name } => match state.kept_service_names.get(name) {
                Some(owner) => (format!("service {name}"), format!("its name is no longer kept for {owner}")),
                None => (format!("service {name}"), "removed".to_owned()),
            },
            Command::CreateServiceToken { service, name, lasts_ms, .. } => {
                (format!("service {service}"), format!("token {name} created, for {}", span(*lasts_ms)))
            }
            Command::RevokeServiceToken { service, name } => {
                (format!("service {service}"), format!("token {name} revoked"))
            }

            Command::SetLicense { name, count } => {
                let before = state.licenses_of(name);
                (format!("license {name}"), format!("count {before} -> {count}"))
            }
            Command::SetPartition { name, partition } => {
                (format!("partition {name}"), partition.as_ref().map_or("removed".to_owned(), selected))
            }
            Command::Federate(change) => change.audit_text(state)?,
            Command::Note { subject, change } => (subject.clone(), change.clone()),

            Command::SubmitJob(_)
            | Command::Plan(_)
            | Command::GpuHealth(_)
            | Command::Report(_)
            | Command::NodeSilent { .. }
            | Command::LeaseDue { .. }
            | Command::OpenSession { .. }
            | Command::EndSession { .. }
            | Command::Acquire { .. }
            | Command::Unlock { .. }
            | Command::Member { .. }
            | Command::Compact { .. }
            | Command::Retain { .. }
            | Command::Mark
            | Command::Tick
            | Command::NodeAdmin { .. }
            | Command::Preempt(_)
            | Command::ReclaimIdle(_)
            | Command::WarnIdle { .. }
            | Command::Checkpoint { .. }
            | Command::PinImage { .. }
            | Command::ReportCheckpoints { .. }
            | Command::ReconcileCheckpoints { .. }
            | Command::PlaceCopies { .. }
            | Command::CaptureFiles(_)
            | Command::ReleaseCopies { .. }
            | Command::SignIn { .. }
            | Command::SignOut { .. }
            | Command::ExtendLeases { .. }
            | Command::Stall { .. }
            | Command::ScaleService { .. }
            | Command::ReserveUpload { .. }
            | Command::ConfirmUpload { .. }
            | Command::History(_)
            | Command::Txn(_)
            // It writes a record for each object that it changes.
            | Command::ApplySite(_)
            | Command::Traced { .. }
            | Command::RecordReachability { .. }
            | Command::RecordFencing { .. }
| Command::RecordFencingFailure { .. }
            // The replica that removes another one leaves a note.
            | Command::ShutOut(ShutOut::Replica { .. }) => return None,
        };
        Some(Self { subject, change: Change::Text(change) })
    }

    /// What was changed, and how; `None` if the command changed nothing.
    pub fn describe(self, after: &State) -> Option<(String, String)> {
        let change = match self.change {
            Change::Text(change) => change,
            Change::Of(kind, name, before) => kind.describe_change(before, after, &name)?,
        };
        Some((self.subject, change))
    }
}

/// Agents call themselves `node 4` or `agent n1`. Names of people have no blanks.
pub(super) fn is_machine(actor: &str) -> bool {
    actor.contains(' ')
}

fn created(token: &CreateToken) -> String {
    format!("created for {}, role {}, for {}", holder(&token.user), token.role.name(), span(token.lasts_ms))
}

fn deployed(ServiceSettings { min_instances, max_instances, allowed_tenant, .. }: &ServiceSettings) -> String {
    let access = if allowed_tenant.is_empty() { String::new() } else { format!(", open to tenant {allowed_tenant}") };
    format!("deployed with {min_instances}..{max_instances} instances{access}")
}

fn removed(RemoveFiles { subject, jobs, paths, .. }: &RemoveFiles) -> String {
    let files = if is_everything(paths) { "all files".to_owned() } else { clip(&paths.join(", ")) };
    let ranges: Vec<String> = jobs.iter().map(|(first, last)| format!("{first}-{last}")).collect();
    let is_whole = jobs.iter().any(|(first, _)| first == subject);
    if is_whole { format!("{files} removed") } else { format!("{files} removed from jobs {}", clip(&ranges.join(","))) }
}

/// The old and the new time limit, and what else was changed.
fn updated(state: &State, update: &UpdateJob) -> Option<String> {
    let limit = |ms| if ms == 0 { "none".to_owned() } else { span(ms) };
    let before = &state.jobs.get(&update.job)?.value.spec;
    let NewOrder { priority, class, nice } = &update.order;
    let changes = [
        update
            .new_limit_ms(before.limit_ms)
            .ok()?
            .map(|ms| format!("time limit {} -> {}", limit(before.limit_ms), limit(ms))),
        priority.map(|priority| format!("priority {} -> {priority}", before.priority)),
        class.as_ref().map(|class| format!("priority class \"{class}\"")),
        nice.map(|nice| format!("nice {} -> {nice}", before.nice())),
        update.array_limit.zip(before.array()).map(|(most, array)| format!("array limit {} -> {most}", array.throttle)),
        update.name.as_ref().map(|name| format!("name {:?} -> {:?}", before.name, clip(name))),
        update
            .top
            .map(|top| if top { "put at the top of the queue" } else { "taken from the top of the queue" }.into()),
        update.needs.as_ref().map(|needs| needs.audit_text()).filter(|text| !text.is_empty()),
    ];
    let options = update.options.iter().map(|option| option.audit_text());
    let descriptions: Vec<String> = changes.into_iter().flatten().chain(options).collect();
    (!descriptions.is_empty()).then(|| descriptions.join(", "))
}

fn controlled(ControlJob { job: _, ranges, action, reason }: &ControlJob) -> String {
    let tasks = if ranges.is_empty() { String::new() } else { format!("tasks {} ", indexes(ranges)) };
    let reason = if reason.is_empty() { String::new() } else { format!(" (\"{reason}\")") };
    format!("{tasks}{}{reason}", action.past_tense())
}

fn service(out: Option<&NodeOut>) -> String {
    let Some(out) = out else { return "back in service".to_owned() };
    let evicts = out.evict_in_ms.map(|ms| format!(", its jobs go back to the queue in {}", span(ms)));
    // Not as `{:?}`: what that escapes depends on the compiler's release, and all replicas must write the same text.
    format!("out of service (\"{}\"){}", out.reason, evicts.unwrap_or_default())
}

/// The nodes of a partition, and its limits.
fn selected(partition: &Partition) -> String {
    let Partition { constraint, default_limit_ms, max_limit_ms, is_default, tenants, owners } = partition;
    let nodes = if constraint.is_empty() { "all machines".to_owned() } else { format!("machines {constraint}") };
    let limit = |what: &str, ms| if ms == 0 { String::new() } else { format!(", {what} {}", span(ms)) };
    let limits = [limit("default limit", *default_limit_ms), limit("longest limit", *max_limit_ms)].concat();
    let access = if tenants.is_empty() { String::new() } else { format!(", for tenants {}", tenants.join(",")) };
    let owned = if owners.is_empty() { String::new() } else { format!(", owned by {}", owners.join(",")) };
    format!("{nodes}{limits}{access}{owned}{}", if *is_default { ", the default" } else { "" })
}

/// The user or the machine for which a token stands.
fn holder(user: &str) -> &str {
    if user == ACCOUNTS { "the accounts of its machine" } else { user }
}

/// The job as a subject; `None` if it is the actor's own.
fn job_of_other(state: &State, actor: &str, id: JobId) -> Option<String> {
    let (subject, owner) = job_of(state, id)?;
    (owner != actor && !actor.is_empty()).then_some(subject)
}

/// The job as a subject, and its user.
fn job_of(state: &State, id: JobId) -> Option<(String, &str)> {
    let array = || state.jobs.get(&state.unstarted_task(id)?.0);
    let owner = state.user_name(state.jobs.get(&id).or_else(array)?.value.user);
    Some((format!("job {id} of {owner}"), owner))
}
