//! Applies entries of the replicated log. Each command has its own file; this one has the order of steps within an
//! entry and what all commands share.
//!
//! A command checks everything before it changes anything, so a refused command has changed nothing.

mod auth;
mod calendar;
mod captures;
mod checkpoints;
pub(crate) mod cluster;
mod deduplication;
mod federation;
pub(crate) mod interning;
mod jobs;
mod kv;
mod leases;
pub(crate) mod nodes;
pub(crate) mod restore;
mod services;
mod timers;
mod uploads;

pub use cluster::secure_defaults::MigratedSetting;
pub use deduplication::request_digest;
pub use interning::MAX_GANG_NODES;
pub use jobs::submit::{
    MAX_GPU_TYPES, MAX_RANKS_PER_NODE, MAX_RETRIES, MAX_SIGNAL, check_submission, check_submission_fields, would_accept,
};
pub use jobs::trial::{admitted_job, updated_job};
pub use leases::checkpoint::{RELAY_ACTOR, check_checkpoint_path};
pub use nodes::register::{MAX_NODE_NAME_BYTES, MAX_NUMA_DOMAINS, are_valid_labels};
use planted::{Bug, planted};

use crate::audit::Draft;
use crate::audit::node_records::{self, NodeRecords, NodesBefore};
use crate::command::context::{Ctx, unknown_node};
use crate::command::*;
use crate::event::Change;
use crate::id::*;
use crate::record::*;
use crate::settings::Settings;
use crate::state::State;
use crate::storage::codec::{self, CodecError, DecodedEntry};
use auth::{invitation, revoke_machine, roles_and_tokens};
use cluster::{feature_level, history_retention, license, policy, site, tenant, trace_cursor};
use federation::partners;
use jobs::{cancel, cancel_tasks, control, dependencies, hold, hold_tasks, kill, remove_files, update};
use kv::{compact, lock, session, txn};
use leases::{checkpoint, confirm_dead, expire, extend, grant, idle, pin_image, preempt, report, stall, timeout};
use nodes::{drain, fencing, gpu_drain, gpu_health, partition, reachability, register, remove, reservation};
use restore::reconcile;

pub use crate::encoding::{FLOOR, LEVEL};
pub use crate::nodes::status::FENCING_ACTOR;

/// The entry needs a newer binary. This replica must stop: if it skipped the entry, its state would differ from the
/// others'.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log needs feature level {needs}, this binary knows {LEVEL}: install a newer one")]
pub struct TooNew {
    pub needs: u16,
}

impl State {
    /// The state of a new cluster: one tenant and one queue. It begins at level 1, so that a log of any release replays
    /// from it.
    pub fn new(cluster: [u8; 16], settings: Settings) -> Self {
        let meta = Meta {
            cluster,
            next_job: 1,
            next_node: 1,
            next_class: 1,
            next_user: 1,
            next_gpu_type: 1,
            next_session: 1,
            next_tenant: 1,
            next_reservation: 1,
            level: 1,
            settings,
            request_horizon_wall_ms: i64::MIN,
            ..Meta::default()
        };
        let mut state = State { meta, ..State::default() };
        state.tenants.insert(TenantId(0), Tenant { name: "default".into(), ..Tenant::default() });
        state.index.tenant_by_name.insert("default".into(), TenantId(0));
        state.queues.insert(QueueId(0), Queue { name: "default".into(), tenant: TenantId(0) });
        state
    }

    /// Whether this release's features are enabled. Otherwise a running cluster is at [`FLOOR`], the previous release's
    /// level, so this is all that other crates need to ask.
    pub fn is_at_latest_level(&self) -> bool {
        self.meta.level >= LEVEL
    }

    /// The cause as a record or a command may hold it. Earlier levels store only the text beside it.
    pub fn storable_cause<T>(&self, cause: T) -> Option<T> {
        if self.meta.level >= 7 { Some(cause) } else { None }
    }

    /// [`State::apply_logged`] for an entry that was not read from a log. Tests and simulations apply entries this way,
    /// so debug builds check that the entry would survive the log.
    pub fn apply(&mut self, entry: &Entry) -> Result<Vec<Outcome>, TooNew> {
        if cfg!(debug_assertions) {
            match codec::decode_entry(&codec::encode_entry(entry)) {
                // The proposer would have split it.
                Err(CodecError::Long { .. }) => {}
                decoded => assert_eq!(decoded.as_ref(), Ok(entry)),
            }
        }
        self.apply_logged(entry.clone().into())
    }

    /// Applies one entry: time, due timers, commands, chores. Returns one outcome per command, in order.
    ///
    /// Every replica runs this on the same entries and must reach the same state. So it must never read a clock, draw
    /// random numbers, do I/O or depend on hash order: the replicas would diverge without notice. It must never panic
    /// either: every replica would stop at the same entry, and again after each restart.
    pub fn apply_logged(&mut self, DecodedEntry { entry, digests }: DecodedEntry) -> Result<Vec<Outcome>, TooNew> {
        if entry.level > LEVEL {
            return Err(TooNew { needs: entry.level });
        }
        self.raise_level(entry.level);
        let (before_ms, before_wall_ms) = (self.meta.clock_ms, self.meta.wall_ms);
        self.meta.move_on(entry.clock_ms, entry.wall_ms);
        let capacity_inputs = self.capacity_inputs();
        dependencies::follow_clock(self, entry.salt, before_wall_ms);
        // Deadlines that have passed since a backup must wait for the restore's holds: their jobs may have run in time.
        let is_restore = matches!(entry.cmds.first(), Some(Cmd { body: Command::Restore { .. }, .. }));
        let mut records = NodeRecords::default();
        if !is_restore || self.meta.level < 4 {
            node_records::write_summaries(self);
            let nodes_before = NodesBefore::timers(self);
            timers::fire_timers(self, entry.salt);
            records.collect(self, nodes_before, "");
        }
        let commands = entry.cmds.into_iter().zip(digests);
        let outcomes = commands.map(|(cmd, digest)| self.run(cmd, digest, entry.salt, &mut records)).collect();
        records.write(self);
        timers::run_chores(self, entry.salt);
        interning::forget_unused(self, before_ms);
        uploads::expire(self, before_ms);
        remove_files::expire(self, before_ms);
        self.update_capacity(&capacity_inputs);
        // The check would stop the replicas at this planted bug, before a client could see it.
        #[cfg(debug_assertions)]
        if !planted(Bug::DedupInLeader) {
            self.check_now_and_then();
        }
        Ok(outcomes)
    }

    /// The log position of the last entry applied, as the consensus layer counts.
    pub fn set_applied(&mut self, applied: LogPosition) {
        if planted(Bug::DedupInLeader) && applied.term != self.meta.applied.term {
            self.requests = Default::default();
            self.index.requests = Default::default();
        }
        let known = std::mem::replace(&mut self.meta.applied, applied);
        let is_new_leader = (known.term, known.leader) != (applied.term, applied.leader);
        // Before the first entry there is no time to count from.
        self.meta.resumes |= is_new_leader && self.meta.level >= 2 && self.meta.wall_ms != 0;
    }

    /// The consensus layer's membership, opaque here.
    pub fn set_membership(&mut self, membership: Vec<u8>) {
        self.meta.membership = membership;
    }

    /// The cluster time at which the next timer or chore is due; the leader then proposes a `Tick`.
    pub fn next_due_ms(&self) -> Option<u64> {
        timers::next_due_ms(self)
    }

    /// The wall time at which the next calendar rule is due; the leader then proposes a `Tick`.
    pub fn next_due_wall_ms(&self) -> Option<i64> {
        self.index.calendar.get_min().map(|rule| rule.due_wall_ms)
    }

    fn run(&mut self, cmd: Cmd, digest: Option<u128>, salt: u64, records: &mut NodeRecords) -> Outcome {
        let digest = match deduplication::admit(self, &cmd, digest) {
            deduplication::Admitted::Fresh(digest) => digest,
            deduplication::Admitted::Known(reply) => return Outcome::Replayed(reply),
            deduplication::Admitted::Refused(rejection) => return Outcome::Rejected(rejection),
        };
        let draft = if self.meta.level >= 2 { Draft::begin(self, &cmd.actor, &cmd.body) } else { None };
        let nodes_before = NodesBefore::command(self, &cmd.body, draft.is_some());
        let mut ctx = Ctx::new(self, salt, &cmd.actor, cmd.request);
        match self.dispatch(&mut ctx, cmd.body) {
            Ok(reply) => {
                if let (Some(id), Some(digest), Reply::Stored(reply)) = (cmd.request, digest, &reply) {
                    deduplication::remember(self, id, digest, *reply);
                }
                self.finish(ctx);
                if let Some((subject, change)) = draft.and_then(|draft| draft.describe(self)) {
                    records.write(self);
                    self.append_audit_entry(&cmd.actor, &subject, &change);
                }
                records.collect(self, nodes_before, &cmd.actor);
                Outcome::Done(reply)
            }
            Err(rejection) => {
                debug_assert!(ctx.changes.is_empty(), "{rejection:?} was refused after it had changed something");
                Outcome::Rejected(rejection)
            }
        }
    }

    fn dispatch(&mut self, ctx: &mut Ctx<'_>, command: Command) -> Result<Reply, Rejection> {
        match command {
            Command::SubmitJob(submit) => {
                uploads::submit_and_pin(self, ctx, submit).inspect(|reply| checkpoints::inherit(self, ctx, reply))
            }
            Command::ReserveUpload { digest, size } => uploads::reserve(self, ctx.actor, digest, size),
            Command::ConfirmUpload { digest, serial } => uploads::confirm(self, ctx.actor, &digest, serial),
            Command::Cancel { job } => cancel::apply(self, ctx, job),
            Command::Plan(plan) => grant::apply(self, ctx, &plan),
            Command::RegisterNode(register) => register::apply(self, ctx, &register),
            Command::GpuHealth(change) => gpu_health::apply(self, ctx, &change),
            Command::Report(report) => report::apply(self, ctx, &report),
            Command::NodeSilent { node, epoch, tokens } => expire::apply(self, ctx, node, epoch, &tokens),
            Command::LeaseDue { token, cause } => timeout::apply(self, ctx, token, cause),
            Command::ConfirmDead { node, token } => confirm_dead::apply(self, ctx, node, token),
            Command::OpenSession { owner, ttl_ms } => session::open(self, &owner, ttl_ms),
            Command::EndSession { session } => session::end(self, ctx, session),
            Command::Acquire { session, name } => lock::acquire(self, ctx, session, &name),
            Command::Unlock { session, name } => lock::unlock(self, ctx, session, &name),
            Command::Member { replica, level } => feature_level::apply(self, replica, level),
            Command::Compact { rev } => compact::apply(self, rev),
            Command::Retain { bucket } => history_retention::apply(self, bucket),
            Command::Mark | Command::Tick | Command::Note { .. } => Ok(Reply::Stored(StoredReply::Done)),
            Command::NodeAdmin { node, out } => drain::apply(self, ctx, node, out.as_ref()),
            Command::Hold { job } => hold::hold(self, ctx, job),
            Command::Release { job } => hold::release(self, ctx, job),
            Command::Requeue { job } => hold::requeue(self, ctx, job),
            Command::ControlJob(action) => control::apply(self, ctx, &action),
            Command::SetTenant(set) => tenant::set(self, &set),
            Command::RemoveTenant { name } => tenant::remove(self, &name),
            Command::SetPriority(set) => tenant::set_priority(self, &set),
            Command::RemovePriority { name } => tenant::remove_priority(self, &name),
            Command::Restore { generation, within_ms } => restore::apply(self, ctx, generation, within_ms),
            Command::HoldRestore => restore::confirmation::hold(self),
            Command::ConfirmRestore => restore::confirmation::confirm(self),
            Command::ApplySite(change) => site::apply(self, ctx.actor, &change),
            Command::SetPolicy(set) => policy::set(self, &set),
            Command::Preempt(preempt) => preempt::apply(self, ctx, &preempt, preempt::check_rights),
            Command::ReclaimIdle(preempt) => preempt::apply(self, ctx, &preempt, idle::check_rights),
            Command::WarnIdle { tokens, is_idle } => idle::warn(self, ctx, &tokens, is_idle),
            Command::Checkpoint { token, path, step } => checkpoint::apply(self, ctx, token, &path, step),
            Command::PinImage { token, pin } => pin_image::apply(self, token, &pin),
            Command::ReportCheckpoints { node, reports } => checkpoints::report(self, ctx, node, &reports),
            Command::ReconcileCheckpoints { jobs } => checkpoints::reconcile(self, ctx, &jobs),
            Command::CaptureFiles(capture) => captures::apply(self, ctx, *capture),
            Command::ReleaseCopies { node, sets } => checkpoints::release(self, ctx, node, &sets),
            Command::PlaceCopies { placements } => checkpoints::place(self, ctx, &placements),
            Command::CreateReservation(create) => reservation::create(self, ctx, &create),
            Command::SetReservation(set) => reservation::set(self, ctx, &set),
            Command::EndReservation { name } => reservation::end(self, &name),
            Command::RemoveNode { node } => remove::apply(self, ctx, node),
            Command::UpdateJob(update) => update::apply(self, ctx, &update),
            Command::Invite(invite) => invitation::invite(self, &invite),
            Command::Accept(accept) => invitation::accept(self, &accept),
            Command::CancelTasks { array, ranges } => cancel_tasks::apply(self, ctx, array, &ranges),
            Command::Kill { job, ranges } => kill::apply(self, ctx, job, &ranges),
            Command::RemoveFiles(remove) => remove_files::apply(self, ctx, *remove),
            Command::HoldTasks { array, ranges, held } => hold_tasks::apply(self, ctx, array, &ranges, held),
            Command::SetPerson { name, role } => roles_and_tokens::set(self, ctx, &name, role),
            Command::CreateToken(create) => roles_and_tokens::create_token(self, ctx, &create),
            Command::RevokeToken { name } => roles_and_tokens::revoke_token(self, ctx, &name),
            Command::SignIn { token, session } => auth::browser_sessions::sign_in(self, &token, session),
            Command::SignOut { token, session } => auth::browser_sessions::sign_out(self, &token, session),
            Command::ShutOut(what) => revoke_machine::apply(self, ctx, &what),
            Command::Txn(txn) => txn::apply(self, ctx, &txn),
            Command::GpuAdmin { node, gpu, out, cause } => {
                gpu_drain::apply(self, ctx, node, gpu, out.as_deref(), cause)
            }
            Command::SetLicense { name, count } => license::set(self, &name, count),
            Command::SetPartition { name, partition } => partition::set(self, &name, partition.as_ref()),
            Command::RecordFencing { node, boot_id, status } => fencing::apply(self, node, boot_id, status),
            Command::RecordFencingFailure { node } => fencing::record_failure(self, node),
            Command::RecordReachability { unreachable, reachable } => {
                reachability::apply(self, &unreachable, &reachable)
            }
            Command::Traced { rev } => trace_cursor::apply(self, rev),
            Command::History(history) => reconcile::apply(self, ctx, &history),
            Command::ExtendLeases { tokens, ttl_ms } => extend::apply(self, ctx, &tokens, ttl_ms),
            Command::Stall { token, change } => stall::apply(self, ctx, token, change),
            Command::Federate(change) => partners::apply(self, ctx, &change),
            Command::DeployService(deploy) => services::deploy::apply(self, ctx, *deploy),
            Command::RollbackService { name } => services::deploy::roll_back(self, ctx, name),
            Command::RemoveService { name } => services::deploy::remove(self, ctx, &name),
            Command::ScaleService { name, sequence, actions } => {
                services::scale::apply(self, ctx, name, sequence, &actions)
            }
            Command::CreateServiceToken { service, name, secret, lasts_ms } => {
                services::tokens::create(self, ctx.actor, service, name, secret, lasts_ms)
            }
            Command::RevokeServiceToken { service, name } => services::tokens::revoke(self, ctx.actor, service, &name),
        }
    }

    fn finish(&mut self, ctx: Ctx<'_>) {
        #[cfg(debug_assertions)]
        let touched = crate::state::invariants::Touched::by(&ctx.changes);
        self.publish(ctx.changes, ctx.next_job..self.meta.next_job);
        #[cfg(debug_assertions)]
        self.assert_touched(&touched);
    }

    /// Allocates a token above all earlier ones. Call it only once the command can no longer fail.
    pub(crate) fn mint(&mut self) -> Option<Token> {
        self.meta.token = self.meta.token.next()?;
        if planted(Bug::TokenFromMemory) {
            self.meta.token = Token(planted::process_memory());
        }
        Some(self.meta.token)
    }

    /// The node; refused if it is unknown or has registered again since this epoch.
    pub(crate) fn node_of_epoch(&self, node: NodeId, epoch: u64) -> Result<&Node, Rejection> {
        let found = self.nodes.get(&node).ok_or_else(|| unknown_node(node))?;
        if found.value.epoch != epoch {
            let detail = format!("epoch is {epoch}, node {} is in epoch {}", found.value.name, found.value.epoch);
            return Err(Rejection::new(Code::EpochStale, detail));
        }
        Ok(&found.value)
    }

    /// Bumps the node's version in the keyspace and emits an event.
    pub(crate) fn show_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        self.nodes.update(&node, |record| record.bump(ctx.rev));
        if let Some(record) = self.nodes.get(&node) {
            ctx.emit(Change::NodeShown { node, record: Box::new(record.value.clone()) });
        }
    }
}
