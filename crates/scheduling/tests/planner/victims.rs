//! Choices of victims that the checker's clusters are too small for, or that its model leaves out.

use statemachine::command::{SetPolicy, SetTenant};
use statemachine::spec::Shape;
use statemachine::{Command, JobId, Outcome};

use crate::site::{Site, gpus, hgx, on_nodes};

fn site(nodes: usize, guarantees: &[(&str, u32)]) -> Site {
    let mut site = Site::default();
    for nth in 0..nodes {
        site.join(&format!("n{nth}"), hgx("h100"));
    }
    for (name, gpus) in guarantees {
        let guaranteed = Some([("h100".into(), *gpus)].into());
        site.tenant(SetTenant { name: (*name).into(), guaranteed, ..SetTenant::default() });
    }
    site.urgent_and_low();
    site.policy(SetPolicy { default_class: Some("low".into()), ..SetPolicy::default() });
    site
}

/// Starts a job of the class `low` with its user's own number, and lets it run.
fn run(site: &mut Site, tenant: &str, shape: Shape, number: i32, minutes: u64) -> JobId {
    let job = site.submit_for(tenant, shape, number, &[]);
    let token = site.start()[0];
    site.started(token);
    site.wait_ms(minutes * 60_000);
    job
}

/// The victims of the next plan, which `apply` must accept.
fn preempt(site: &mut Site) -> Vec<JobId> {
    let mut victims = Vec::new();
    for preempt in site.plan().preempts {
        victims.extend(preempt.victims.iter().map(|token| site.state.leases.get(token).unwrap().value.task.job));
        let outcome = site.command(Command::Preempt(preempt));
        assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
    }
    victims.sort();
    victims
}

#[test]
fn many_cheap_jobs_of_a_tenant_with_little_surplus_do_not_hide_other_victims() {
    let mut site = site(3, &[("lab", 15)]);
    let guest = run(&mut site, "default", gpus(8), 0, 600);
    for _ in 0..16 {
        run(&mut site, "lab", gpus(1), 0, 1);
    }
    site.submit_of("high", "default", gpus(2));
    assert_eq!(preempt(&mut site), [guest]);
}

#[test]
fn a_gang_takes_a_tenants_surplus_and_the_rest_from_others() {
    let mut site = site(11, &[("lab", 72)]);
    let guest = run(&mut site, "default", gpus(8), 0, 600);
    let [.., youngest] = [(); 10].map(|()| run(&mut site, "lab", gpus(8), 0, 1));
    site.submit_of("high", "default", on_nodes(2).gpus(8));
    assert_eq!(preempt(&mut site), [guest, youngest]);
}

#[test]
fn a_gang_spares_the_cheapest_job_if_its_other_victim_frees_enough_nodes() {
    let mut site = site(3, &[]);
    let gang = run(&mut site, "default", on_nodes(2).gpus(8), 0, 60);
    run(&mut site, "default", gpus(8), 0, 1);
    site.submit_of("high", "default", on_nodes(2).gpus(8));
    assert_eq!(preempt(&mut site), [gang]);
}

#[test]
fn a_guaranteed_job_does_not_stop_together_with_its_tenants_borrowing_job() {
    let mut site = site(1, &[("lab", 2), ("owner", 8)]);
    run(&mut site, "lab", gpus(6), 0, 60);
    run(&mut site, "lab", gpus(2), 0, 1);
    let waiting = site.submit_for("owner", gpus(8), 0, &[]);
    assert_eq!(preempt(&mut site), []);
    assert_eq!(site.reason(waiting).code(), "GPUS_BUSY");
}

#[test]
fn a_users_own_number_does_not_shield_a_job() {
    let mut site = site(1, &[]);
    run(&mut site, "default", gpus(8), 1_000, 1);
    site.submit_of("high", "default", gpus(8));
    assert!(!preempt(&mut site).is_empty());
}

#[test]
fn a_users_own_number_does_not_exempt_a_job_from_time_slicing() {
    for (running, waiting, yields) in [(1_000, 0, true), (-1, 0, true), (0, 1_000, true), (0, -1, false)] {
        let mut site = site(1, &[]);
        site.policy(SetPolicy { turn_gpu_ms: Some(60_000), ..SetPolicy::default() });
        run(&mut site, "default", gpus(8), running, 60);
        site.submit(gpus(8), waiting, &[]);
        assert_eq!(preempt(&mut site).len(), usize::from(yields), "{running} runs, {waiting} waits");
    }
}

#[test]
fn a_job_at_its_tenants_limit_stops_jobs_on_several_nodes() {
    let mut site = site(3, &[]);
    site.tenant(SetTenant { name: "lab".into(), limit_gpus: Some(Some(10)), ..SetTenant::default() });
    let holders = [(); 2].map(|()| run(&mut site, "lab", gpus(5), 0, 1));
    for _ in 0..20 {
        run(&mut site, "lab", gpus(0), 0, 1);
    }
    let urgent = site.submit_of("high", "lab", gpus(8));
    assert_eq!(preempt(&mut site), holders);
    for job in holders {
        assert_eq!(site.start(), []);
        site.drain(site.state.lease_of(job).unwrap());
    }
    assert!(site.placed(&site.plan(), urgent).is_some());
}
