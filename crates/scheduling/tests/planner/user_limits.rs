//! Limits on each user's GPUs and running jobs, in the planner and in `apply`.

use scheduling::explain::{feasibility_view, infeasibility};
use scheduling::{Cache, why};
use statemachine::command::{Code, SetTenant};
use statemachine::{Command, JobId, Outcome, Reply};

use crate::site::*;

const HOUR: u64 = 3_600_000;

/// Two nodes of 8 GPUs, and these limits in the default tenant.
fn site(gpus: Option<u32>, jobs: Option<u32>) -> Site {
    let mut site = Site { tick_ms: 0, ..Site::default() };
    site.join("n1", hgx("h100"));
    site.join("n2", hgx("h100"));
    site.urgent_and_low();
    set_limits(&mut site, gpus, jobs);
    site
}

fn set_limits(site: &mut Site, gpus: Option<u32>, jobs: Option<u32>) {
    let (limit_gpus_per_user, limit_jobs_per_user) = (Some(gpus), Some(jobs));
    let set = SetTenant { name: "default".into(), limit_gpus_per_user, limit_jobs_per_user, ..SetTenant::default() };
    assert!(matches!(site.command(Command::SetTenant(set.into())), Outcome::Done(_)));
}

fn started_jobs(site: &mut Site) -> Vec<JobId> {
    let tokens = site.start();
    tokens.iter().map(|token| site.state.leases.get(token).unwrap().value.task.job).collect()
}

#[test]
fn an_array_stops_at_its_users_gpu_limit_without_blocking_other_users() {
    let mut site = site(Some(3), None);
    let array = site.submit_array_by("ann", "", gpus(1), 100, HOUR);
    let tokens = site.start();
    assert_eq!((tokens.len(), site.reason(array).code()), (3, "QUOTA"));
    let other = site.submit_by("bob", gpus(3), 0, HOUR);
    assert_eq!(started_jobs(&mut site), [other]);
    site.finish(tokens[0]);
    assert_eq!(site.start().len(), 1);
}

#[test]
fn the_job_limit_counts_jobs_without_gpus() {
    let mut site = site(None, Some(2));
    let jobs = [gpus(0), gpus(1), gpus(0)].map(|shape| site.submit_by("ann", shape, 0, HOUR));
    assert_eq!(started_jobs(&mut site), jobs[..2]);
    assert_eq!(site.reason(jobs[2]).code(), "QUOTA");
}

#[test]
fn a_user_limit_counts_jobs_in_all_descendant_tenants() {
    let mut site = site(Some(4), None);
    for name in ["a", "b"] {
        site.tenant(SetTenant { name: name.into(), parent: Some("default".into()), ..SetTenant::default() });
        site.submit_for(name, gpus(3), 0, &[]);
    }
    site.tenant(SetTenant { name: "elsewhere".into(), ..SetTenant::default() });
    site.submit_for("elsewhere", gpus(8), 0, &[]);
    assert_eq!(site.start().len(), 2);
}

#[test]
fn a_placement_that_exceeds_a_newly_set_user_limit_is_rejected() {
    let mut site = site(None, None);
    site.submit_by("ann", gpus(4), 0, HOUR);
    site.submit_by("ann", gpus(4), 0, HOUR);
    let plan = site.plan().commands().into_iter().next().unwrap();
    set_limits(&mut site, Some(6), None);
    let Outcome::Done(Reply::Plan(grants)) = site.command(Command::Plan(plan)) else { panic!("no plan") };
    let codes: Vec<_> = grants.into_iter().map(|grant| grant.err().map(|rejection| rejection.code)).collect();
    assert_eq!(codes, [None, Some(Code::Quota)]);
}

#[test]
fn a_gang_above_the_limit_is_infeasible() {
    let mut site = site(Some(8), None);
    let gang = site.submit_by("ann", on_nodes(2).gpus(8), 0, HOUR);
    let job = &site.state.jobs.get(&gang).unwrap().value;
    let reason = infeasibility(&feasibility_view(&site.state), &mut Cache::default(), job).unwrap();
    assert_eq!(reason.code(), "QUOTA");
    assert_eq!(site.reason(gang), reason);
}

#[test]
fn an_elastic_job_grows_only_to_the_limit() {
    let mut site = site(Some(5), None);
    let job = site.submit_elastic("default", any_nodes().gpus(1), 3, HOUR);
    let placed = site.placed(&site.plan(), job).unwrap();
    assert_eq!(placed.iter().map(|(_, gpus)| gpus.len()).sum::<usize>(), 4);
}

#[test]
fn a_users_later_jobs_start_only_if_they_do_not_delay_the_blocked_one() {
    let mut site = site(Some(8), None);
    site.submit_by("ann", gpus(4), 0, 2 * HOUR);
    let first = site.start()[0];
    site.started(first);
    let large = site.submit_by("ann", gpus(8), 1, HOUR);
    let long = site.submit_by("ann", gpus(1), 0, 3 * HOUR);
    site.submit_by("ann", gpus(1), 0, HOUR);
    let short = site.start();
    assert_eq!((short.len(), site.reason(long).code()), (1, "QUOTA"));
    site.finish(short[0]);
    site.finish(first);
    assert_eq!(started_jobs(&mut site), [large]);
}

#[test]
fn a_users_sweep_of_long_tasks_does_not_starve_their_larger_job() {
    for limit_ms in [0, 48 * HOUR] {
        let mut site = site(Some(4), None);
        site.submit_array_by("ann", "", gpus(1), 100, limit_ms);
        let mut running = std::collections::VecDeque::from(site.start());
        site.wait_ms(HOUR);
        let large = site.submit_by("ann", gpus(4), 10, HOUR);
        for _ in 0..8 {
            site.wait_ms(60_000);
            site.finish(running.pop_front().unwrap());
            running.extend(site.start());
            if running.iter().any(|token| site.state.leases.get(token).unwrap().value.task.job == large) {
                break;
            }
        }
        assert_eq!(
            running.iter().map(|it| site.state.leases.get(it).unwrap().value.task.job).collect::<Vec<_>>(),
            [large]
        );
    }
}

#[test]
fn jobs_that_a_user_limit_blocks_take_no_planned_start_from_another_tenant() {
    let mut site = site(None, None);
    let guaranteed = Some([("h100".to_owned(), 16)].into());
    let limit_gpus_per_user = Some(Some(8));
    site.tenant(SetTenant { name: "vision".into(), guaranteed, limit_gpus_per_user, ..SetTenant::default() });
    site.submit_limited("vision", gpus(8), 0, &[], 72 * HOUR);
    let of_bob = Command::SubmitJob(job_request("vision", gpus(8), 0, &[], HOUR).into());
    assert!(matches!(site.command_of("bob", of_bob), Outcome::Done(_)));
    site.start().into_iter().for_each(|token| site.started(token));
    let waiting = site.submit_limited("default", gpus(8), 0, &[], HOUR);
    for _ in 0..4 {
        site.submit_limited("vision", gpus(8), 0, &[], 72 * HOUR);
    }
    assert_eq!(site.plan().planned_starts.iter().map(|start| start.task.job).collect::<Vec<_>>(), [waiting]);
}

#[test]
fn nothing_is_preempted_beyond_the_users_limit() {
    let mut site = site(None, None);
    site.submit_array_by("bob", "low", gpus(1), 16, HOUR);
    site.start().into_iter().for_each(|token| site.started(token));
    set_limits(&mut site, Some(2), None);
    site.submit_array_by("ann", "high", gpus(1), 10, HOUR);
    let preempts = site.plan().preempts;
    assert_eq!(preempts.len(), 2);
    for preempt in preempts {
        assert!(matches!(site.command(Command::Preempt(preempt)), Outcome::Done(_)));
    }
    assert_eq!(site.plan().preempts, []);
}

#[test]
fn why_names_only_the_users_own_jobs_and_the_limit_to_raise() {
    let mut site = site(Some(4), None);
    let own = site.submit_by("ann", gpus(4), 0, HOUR);
    site.submit_by("bob", gpus(4), 0, HOUR);
    site.start();
    let blocked = site.submit_by("ann", gpus(2), 0, HOUR);
    let answer = why(&site.state, &mut Cache::default(), site.state.front_task(blocked), &site.silent_nodes).unwrap();
    assert_eq!(answer.holders.iter().map(|holder| holder.job).collect::<Vec<_>>(), [own]);
    assert!(format!("{answer:?}").contains("ares tenant set default --limit-gpus-per-user 6"), "{answer:?}");
}
