//! UpdateJob: changes the name, time limit or queue position of an unfinished job, and notifies the nodes of a running
//! attempt. For an array this applies to tasks that start later. An array's limit on open tasks can also change;
//! lowering it ends none of them. `update_requirements` changes the resources that a waiting job requests,
//! and `update_options` its other options, and `update_rules` takes the result through the site's rules.
//!
//! Planned starts depend on the time limits of running jobs. In a secure cluster, therefore, only an operator can
//! extend a running job.
//!
//! Refuses NOT_FOUND, CONFLICT (the task of an array that has not started, or a limit that the running attempt has
//! passed; a relative change of no limit, or one that leaves no time), ALREADY_ENDED, NOT_OWNER, ROLE_NEEDED;
//! INVALID_SPEC for a limit above the tenant's or the longest, and for other wrong fields; DEADLINE_TOO_SOON;
//! PRIORITY_UNKNOWN, PRIORITY_DENIED; QUOTA for more time than a budget has left.

use vocabulary::Cause;

use super::update_rules::Readmission;
use super::{ownership, push, submit, update_options, update_requirements};
use crate::apply::calendar;
use crate::apply::nodes::reservation;
use crate::command::context::{Ctx, DONE};
use crate::command::{Code, NewOrder, Rejection, Reply, UpdateJob};
use crate::event::Change;
use crate::id::*;
use crate::record::*;
use crate::rules::admission::Applicant;
use crate::rules::caps::CapKey;
use crate::spec::{JobOptions, MAX_NICE};
use crate::state::State;
use crate::text::span;

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, update: &UpdateJob) -> Result<Reply, Rejection> {
    let is_operator = state.is_at_least(Role::Operator, ctx.actor);
    let Some(top) = update.top else { return change_spec(state, ctx, update, is_operator) };
    push::check(state, ctx.actor)?;
    change_spec(state, ctx, update, is_operator).inspect(|_| push::apply(state, ctx, update.job, top))
}

pub(crate) fn change_spec(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    update: &UpdateJob,
    is_operator: bool,
) -> Result<Reply, Rejection> {
    let id = update.job;
    let job = ownership::live_job(state, ctx, id)?;
    if let Some(Loan { cluster, .. }) = job.loan() {
        let detail =
            format!("job {id} is lent to {cluster}: hold and requeue it, which brings it back, then change it");
        return Err(Rejection::new(Code::Conflict, detail));
    }
    let token = state.lease_of(id);
    let (former, before) = (job, job.spec.clone());
    if !update.options.is_empty() {
        update_requirements::check_waiting(state, id, job)?;
    }
    let draft = update_options::draft(state, ctx.actor, former, update)?;
    let job = draft.as_ref().map_or(former, |draft| &draft.job);
    let mut spec = job.spec.clone();
    let requested_ms = update.new_limit_ms(before.limit_ms)?;
    if let Some(wrong) = requested_ms.and_then(submit::time_limit_error) {
        return Err(Rejection::new(Code::InvalidSpec, wrong));
    }
    spec.limit_ms = requested_ms.unwrap_or(spec.limit_ms);
    let mut judged = update_requirements::validate(state, job, update, &mut spec)?;
    let order = draft.as_ref().map_or_else(|| update.order.clone(), |draft| draft.order(state, former, &update.order));
    let lease = token.and_then(|token| state.leases.get(&token)).map(|lease| &lease.value);
    let readmission = Readmission { state, id, former, lease, update, order: &order, is_operator };
    let requested = Job { spec, ..job.clone() };
    let mut applicant = Applicant::of_job(state, id, &requested);
    if let Some(names) = &judged.gpu_types {
        applicant.gpu_types.clone_from(names);
    }
    let unfilled = applicant.clone();
    let waived = readmission.admit(&mut applicant)?;
    let applied = applicant.applied_rules();
    readmission.check_caps(CapKey { rules: applied.capped, ..job.cap_key() }, applicant.spec.class())?;
    let Applicant { mut spec, gpu_types, .. } = applicant;
    if spec.partitions() != before.partitions() {
        state.record_partition_access(job.tenant, &mut spec);
    }
    if judged.gpu_types.is_some() || spec.shape != unfilled.spec.shape || gpu_types != unfilled.gpu_types {
        submit::check_needs(state, &spec, &gpu_types)?;
        reservation::check_submission(state, state.user_name(job.user), job.tenant, &spec)?;
        judged.gpu_types = Some(gpu_types);
    } else {
        spec.shape = requested.spec.shape;
    }
    if requested_ms.is_some() || spec.limit_ms != before.limit_ms && draft.is_none() {
        check_new_limit(state, is_operator, (id, job), lease, spec.limit_ms)?;
    }
    set_nice(state, is_operator, &order, &mut spec)?;
    if let Some(name) = &update.name {
        submit::check_name(state, name)?;
        spec.name = name.as_str().into();
    }
    if let Some(most) = update.array_limit {
        let Some(array) = spec.terms.as_mut().and_then(|terms| terms.array.as_mut()) else {
            return Err(Rejection::new(
                Code::InvalidSpec,
                format!("array_limit is {most}, but job {id} is not an array"),
            ));
        };
        array.throttle = most;
    }
    if let Some(draft) = &draft {
        draft.check(state, &update.options, &mut spec, judged.gpu_types.as_deref().unwrap_or_default())?;
    }
    let has_same_rules = former.applied_rules().cloned().unwrap_or_default() == applied;
    judged.complete(state, &mut spec);
    if spec == before && has_same_rules && draft.as_ref().is_none_or(|draft| draft.changes_only_spec(state, id)) {
        return DONE;
    }
    for breach in waived {
        state.append_audit_entry(ctx.actor, &format!("job {id}"), &format!("exempted: {}", breach.describe()));
    }
    let wall_ms = state.meta.wall_ms;
    let most_open = spec.array().map_or(0, |array| array.max_open(&state.meta.settings));
    state.change_job(ctx, id, |state, ctx| {
        // The job's claim was made for its previous shape, and admitted for its previous cost.
        let has_budget = state.jobs.get(&id).is_some_and(|job| state.budgeted_chain(job.value.tenant).next().is_some());
        let costs_more = state.meta.level >= 4 && has_budget && spec.limit_ms > before.limit_ms;
        let has_other_shape = spec.shape != before.shape || spec.doublings() != before.doublings();
        if costs_more || draft.is_some() || has_other_shape || !has_same_rules {
            state.drop_claims_of(id);
        }
        state.store_applied_rules(id, applied);
        state.jobs.update(&id, |job| {
            let limit_ms = spec.limit_ms;
            let former = std::mem::replace(&mut job.value.spec, spec);
            let changed = &mut job.value.rare.get_or_insert_default().changed;
            let former_limit_ms = match *changed {
                Some(before) if former.limit_ms == limit_ms => before.former_limit_ms,
                _ => former.limit_ms,
            };
            let times = changed.map_or(0, |it| it.times).saturating_add(1);
            *changed = Some(SpecChange { rev: ctx.rev, times, former_limit_ms });
            judged.hold(&mut job.value, wall_ms);
            if let Some(progress) = job.value.progress_mut() {
                progress.surplus = progress.open.saturating_sub(most_open);
            }
        });
        if let Some(draft) = draft {
            draft.store(state, id);
        }
        // Marks the lease as changed: planners look only at changed leases, and this one's end has moved.
        token.and_then(|token| state.leases.update(&token, |_| ()));
        ctx.emit(Change::JobSubmitted { job: id });
    });
    DONE
}

impl UpdateJob {
    /// The time limit that it requests for a job that has `present_ms`; `None` = unchanged.
    pub(crate) fn new_limit_ms(&self, present_ms: u64) -> Result<Option<u64>, Rejection> {
        if self.limit_change_ms == 0 {
            return Ok(self.limit_ms);
        }
        if self.limit_ms.is_some() {
            return Err(Rejection::new(Code::InvalidSpec, "limit_change_ms cannot be combined with limit_ms"));
        }
        let id = self.job;
        if present_ms == 0 {
            return Err(Rejection::new(Code::Conflict, format!("job {id} has no time limit to change: set one")));
        }
        let limit_ms = present_ms.saturating_add_signed(self.limit_change_ms);
        // 0 would lift the limit.
        if limit_ms == 0 {
            let detail = format!("the time limit of job {id} is only {}: take off less", span(present_ms));
            return Err(Rejection::new(Code::Conflict, detail));
        }
        Ok(Some(limit_ms))
    }
}

/// Checks a time limit that the site's rules allow. `lease` is set if the job is running.
fn check_new_limit(
    state: &State,
    is_operator: bool,
    (id, job): (JobId, &Job),
    lease: Option<&Lease>,
    limit_ms: u64,
) -> Result<(), Rejection> {
    let present_ms = job.spec.limit_ms;
    if limit_ms == present_ms {
        return Ok(());
    }
    let is_longer = present_ms > 0 && (limit_ms == 0 || limit_ms > present_ms);
    if is_longer && job.origin().is_some() && state.meta.level >= 4 {
        let detail = format!("job {id} is a guest, so only its home cluster can give it more time");
        return Err(Rejection::new(Code::Conflict, detail));
    }
    let spec = JobSpec { limit_ms, ..job.spec.clone() };
    let Some(lease) = lease else { return calendar::check_deadline(state, &spec) };
    if is_longer && !is_operator && !state.people.is_empty() {
        let detail =
            format!("job {id} is running, and other jobs are planned around its end: only an operator can extend it");
        return Err(Rejection::new(Code::RoleNeeded, detail));
    }
    state.check_budget_for_limit(job, lease, limit_ms)?;
    let ran_ms = state.run_ms(lease);
    // A job is ended by Cancel, not by a limit that was meant to be added or had the wrong unit.
    if (1..=ran_ms).contains(&limit_ms) && lease.verdict.is_none() {
        let detail = format!("limit_ms is {limit_ms}, the job has run for {ran_ms}");
        let cause = Cause::LimitElapsed { limit_ms, elapsed_ms: ran_ms };
        return Err(Rejection::new(Code::Conflict, detail).with_cause(cause));
    }
    calendar::check_start(&spec, state.meta.wall_ms.saturating_sub_unsigned(ran_ms))
}

fn set_nice(state: &State, is_operator: bool, order: &NewOrder, spec: &mut JobSpec) -> Result<(), Rejection> {
    if let Some(nice) = order.nice {
        if nice.unsigned_abs() > MAX_NICE.unsigned_abs() {
            let detail = format!("nice is {nice}, must be -{MAX_NICE} to {MAX_NICE}");
            return Err(Rejection::new(Code::InvalidSpec, detail));
        }
        spec.terms.get_or_insert_default().nice = state.allowed_nice(is_operator, nice);
    }
    spec.terms.take_if(|terms| **terms == JobOptions::default());
    Ok(())
}
