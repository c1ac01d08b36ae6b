//! Three groups with guarantees: each gets what is guaranteed to it, or `ares why` tells why not.

use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;
use scheduling::explain::why::{Why, why_after};
use scheduling::plan::{Cache, Limits, Plan, plan};
use scheduling::{Forecast, Start, recall};
use statemachine::command::{SetPolicy, SetTenant};
use statemachine::nodes::selector::Selector;
use statemachine::spec::Shape;
use statemachine::tenants::borrowing::Borrowed;
use statemachine::{Command, JobId, Outcome, TaskKey, Token};

use crate::site::{NodeModel, Site, cpu_only, gpus, hgx, mock_v100, on_nodes};

const MINUTE: u64 = 60_000;
const GROUPS: [&str; 3] = ["vision", "speech", "nlp"];

/// A site whose planner remembers its last cycle.
struct Groups {
    site: Site,
    limits: Limits,
}

impl Groups {
    fn new(nodes: usize, guarantees: [u32; 3]) -> Self {
        let mut site = Site::default();
        (1..=nodes).for_each(|n| _ = site.join(&format!("n{n}"), hgx("h100")));
        for (name, most) in GROUPS.into_iter().zip(guarantees) {
            let guaranteed = (most > 0).then(|| [("h100".to_owned(), most)].into());
            site.tenant(SetTenant { name: name.into(), guaranteed, ..SetTenant::default() });
        }
        Self { site, limits: Limits::default() }
    }

    /// Six nodes, two for each group.
    fn equal() -> Self {
        Self::new(6, [16; 3])
    }

    /// One cycle, all of which `apply` must accept.
    fn cycle(&mut self) -> Plan {
        let plan = plan(&self.site.state, &mut Cache::default(), &self.limits, &self.site.silent_nodes);
        self.limits.carryover = plan.carryover(&self.site.state);
        self.site.grant(&plan).into_iter().for_each(|token| self.site.started(token));
        for made in &plan.preempts {
            let outcome = self.site.command(Command::Preempt(made.clone()));
            assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
        }
        plan
    }

    /// Cycles until no job starts or ends any more.
    fn settle(&mut self) {
        for _ in 0..50 {
            let plan = self.cycle();
            let leases = self.site.state.leases.iter();
            let ending: Vec<Token> = leases.filter(|(_, it)| it.value.verdict.is_some()).map(|(it, _)| *it).collect();
            if plan.places.is_empty() && ending.is_empty() {
                return;
            }
            ending.into_iter().for_each(|token| self.site.drain(token));
        }
        panic!("jobs end each other in turn");
    }

    /// With a time limit in minutes; 0 = none.
    fn submit(&mut self, tenant: &str, shape: Shape, minutes: u64) -> JobId {
        let job = self.site.submit_limited(tenant, shape, 0, &[], minutes * MINUTE);
        self.settle();
        job
    }

    fn lease(&self, job: JobId) -> Option<Token> {
        self.site.state.leases.iter().find(|(_, lease)| lease.value.task.job == job).map(|(token, _)| *token)
    }

    fn runs(&self, job: JobId) -> bool {
        self.lease(job).is_some()
    }

    fn why(&self, job: JobId) -> Why {
        let (Site { state, silent_nodes, .. }, carryover) = (&self.site, Some(self.limits.carryover.clone()));
        why_after(state, &mut Cache::default(), TaskKey::only(job), silent_nodes, carryover).expect("it waits")
    }

    fn outlook(&self) -> Arc<Forecast> {
        let (Site { state, silent_nodes, .. }, carryover) = (&self.site, Some(self.limits.carryover.clone()));
        Arc::new(Forecast::after(state, &mut Cache::default(), silent_nodes, 100_000, carryover))
    }

    #[track_caller]
    fn tells(&self, job: JobId, words: &str) {
        let notes = self.why(job).assumes;
        assert_eq!(notes.iter().filter(|line| line.contains(words)).count(), 1, "{words}: {notes:#?}");
    }
}

fn whole(nodes: u16) -> Shape {
    on_nodes(nodes).gpus(8)
}

fn on(node: &str, shape: Shape) -> Shape {
    Shape { node_selector: Some(Box::new(Selector { only: [node.to_owned()].into(), ..Selector::default() })), ..shape }
}

#[test]
fn why_names_the_guaranteed_jobs_that_block_each_node() {
    let mut groups = Groups::equal();
    let loops: Vec<JobId> = (1..=6).map(|n| groups.submit("nlp", on(&format!("n{n}"), gpus(1)), 0)).collect();
    (0..6).for_each(|_| _ = groups.submit("vision", gpus(7), 0));
    let waits = groups.submit("speech", gpus(8), 5);
    let within = "speech is within its guarantee (it uses 0 of 16 h100), but no node can be freed for it";
    groups.tells(waits, &format!("{within}: job {} on n1 is within the guarantee of nlp;", loops[0]));
    groups.tells(waits, "3 more cannot be freed either; an operator can");
}

#[test]
fn a_job_larger_than_its_tenants_guarantee_can_be_preempted() {
    for gangs in [&[("vision", 6)][..], &[("vision", 3), ("nlp", 3)]] {
        let mut groups = Groups::equal();
        let gangs: Vec<JobId> = gangs.iter().map(|(tenant, size)| groups.submit(tenant, whole(*size), 0)).collect();
        let notebook = groups.submit("speech", gpus(1), 0);
        assert!(groups.runs(notebook));
        let ended: Vec<JobId> = gangs.into_iter().filter(|gang| !groups.runs(*gang)).collect();
        assert_eq!(ended.len(), 1);
        groups.tells(ended[0], "of 16 guaranteed h100");
    }
}

/// Five nodes: of vision a long job and one of a minute, of nlp a gang and a job that borrows.
fn with_a_borrower() -> (Groups, JobId, JobId) {
    let mut groups = Groups::new(5, [16; 3]);
    groups.submit("vision", gpus(8), 60);
    let short = groups.submit("vision", gpus(4), 1);
    groups.submit("nlp", whole(2), 60);
    let borrower = groups.submit("nlp", gpus(8), 60);
    (groups, short, borrower)
}

#[test]
fn a_start_estimate_assumes_that_borrowers_will_be_preempted() {
    let (mut groups, short, borrower) = with_a_borrower();
    let gang = groups.submit("speech", whole(2), 60);
    let (why, now_ms) = (groups.why(gang), groups.site.state.meta.clock_ms);
    assert!(matches!(why.latest, Start::At(at_ms) if at_ms < now_ms + 2 * MINUTE), "{why:#?}");
    assert_eq!(why.latest, groups.outlook().start(TaskKey::only(gang)));
    assert_eq!(why.holders.iter().map(|holder| holder.job).collect::<Vec<_>>(), [short]);
    groups.tells(gang, &format!("job {borrower} will be preempted"));

    let filler = groups.submit("vision", gpus(1), 50);
    assert!(!groups.runs(filler));
    groups.site.finish(groups.lease(short).unwrap());
    groups.settle();
    assert!(groups.runs(gang) && !groups.runs(borrower));
}

#[test]
fn a_later_job_cannot_take_the_guarantee_headroom_of_a_planned_start() {
    let (mut groups, short, _) = with_a_borrower();
    let gang = groups.submit("speech", whole(2), 60);
    groups.site.join("late", NodeModel { gpu_type: "h100", ..mock_v100() });
    let notebook = groups.site.submit_limited("speech", gpus(1), 0, &["h100"], 0);
    groups.settle();
    assert!(!groups.runs(notebook));
    groups.tells(notebook, &format!("job {gang} needs part of the guarantee"));
    let reason = groups.why(notebook).reason.to_string();
    assert!(reason.contains(&format!("the rest of its tenant's guarantee is reserved for job {gang}")), "{reason}");
    groups.site.finish(groups.lease(short).unwrap());
    groups.settle();
    assert!(groups.runs(gang) && groups.runs(notebook));
}

/// The last holder ends in steps, and the notebook would be first by its wait.
#[test]
fn a_gang_keeps_its_guarantee_headroom_while_the_job_it_waits_for_ends() {
    for step in ["overdue", "ending", "preemption refused", "new leader"] {
        let (mut groups, short, _) = with_a_borrower();
        let gang = groups.submit("speech", whole(2), 600);
        groups.site.join("late", NodeModel { gpu_type: "h100", ..mock_v100() });
        let notebook = groups.site.submit_limited("speech", gpus(1), 0, &["h100"], 0);
        groups.settle();
        let token = groups.lease(short).unwrap();
        match step {
            "overdue" => groups.site.wait_ms(5 * MINUTE),
            "ending" => groups.site.cancel(short),
            _ => groups.site.finish(token),
        }
        for _ in 0..3 {
            let (state, silent_nodes) = (&groups.site.state, &groups.site.silent_nodes);
            if step == "new leader" {
                groups.limits.carryover = recall(state, &mut Cache::default(), silent_nodes);
            }
            let plan = plan(state, &mut Cache::default(), &groups.limits, silent_nodes);
            groups.limits.carryover = plan.carryover(state);
            assert_eq!(plan.places, [], "{step}");
            assert!(groups.limits.carryover.kept_for().known_starts.contains(&gang), "{step}");
        }
        if groups.runs(short) {
            groups.site.finish(token);
        }
        groups.settle();
        assert!(groups.runs(gang) && groups.runs(notebook), "{step}");
    }
}

#[test]
fn guarantee_headroom_is_kept_while_victims_stop() {
    let (mut groups, short, borrower) = with_a_borrower();
    let gang = groups.submit("speech", whole(2), 60);
    groups.site.join("late", NodeModel { gpu_type: "h100", ..mock_v100() });
    let notebook = groups.site.submit_limited("speech", gpus(1), 0, &["h100"], 0);
    groups.site.finish(groups.lease(short).unwrap());
    for _ in 0..3 {
        assert_eq!(groups.cycle().places, []);
    }
    groups.tells(notebook, &format!("job {gang} needs part of the guarantee"));
    groups.site.drain(groups.lease(borrower).unwrap());
    groups.settle();
    assert!(groups.runs(gang) && groups.lease(gang) < groups.lease(notebook));
}

#[test]
fn a_gang_keeps_its_guarantee_headroom_when_a_short_job_is_backfilled() {
    let mut groups = Groups::new(5, [16; 3]);
    groups.submit("vision", gpus(8), 0);
    let holder = groups.submit("vision", gpus(4), 10);
    groups.submit("nlp", whole(2), 0);
    let borrower = groups.submit("nlp", gpus(8), 0);
    let gang = groups.submit("speech", whole(2), 60);
    let estimate = groups.why(gang).latest;
    let short = groups.submit("speech", gpus(1), 2);
    assert!(groups.runs(short) && matches!(estimate, Start::At(_)));
    assert_eq!(groups.why(gang).latest, estimate);
    groups.tells(gang, &format!("job {borrower} will be preempted"));
    groups.tells(
        gang,
        &format!("17 of 16 guaranteed h100; it would be within the guarantee without job {short}, submitted later"),
    );
    groups.site.join("late", NodeModel { gpu_type: "h100", ..mock_v100() });
    let notebook = groups.site.submit_limited("speech", gpus(1), 0, &["h100"], 0);
    for ends in [short, holder] {
        groups.settle();
        assert!(!groups.runs(notebook));
        groups.site.finish(groups.lease(ends).unwrap());
    }
    groups.settle();
    assert!(groups.runs(gang) && groups.lease(gang) < groups.lease(notebook));
}

/// A gang of nlp has lost a node, which is still away; the others have what is guaranteed to them. A notebook of nlp follows.
fn with_a_node_away() -> (Groups, JobId, JobId) {
    let mut groups = Groups::equal();
    let [gang, ..] = ["nlp", "vision", "speech"].map(|tenant| groups.submit(tenant, whole(2), 480));
    let token = groups.lease(gang).unwrap();
    groups.site.silent_nodes.insert(groups.site.state.leases.get(&token).unwrap().value.parts[0].node);
    groups.site.lose(token);
    groups.site.drain(token);
    let notebook = groups.submit("nlp", gpus(1), 0);
    assert!(!groups.runs(notebook));
    (groups, gang, notebook)
}

#[test]
fn a_gang_keeps_its_guarantee_headroom_while_its_node_reboots() {
    let (mut groups, gang, _) = with_a_node_away();
    assert_eq!(
        groups.limits.carryover.kept_for().known_starts,
        [gang],
        "so that the notebook does not come to stand before it"
    );
    groups.site.wait_ms(10 * MINUTE);
    groups.settle();
    groups.site.silent_nodes.clear();
    groups.settle();
    assert!(groups.runs(gang));
}

#[test]
fn a_gang_keeps_its_guarantee_headroom_while_it_is_requeued() {
    let mut groups = Groups::equal();
    let [gang, ..] = ["nlp", "vision", "speech"].map(|tenant| groups.submit(tenant, whole(2), 480));
    let (token, notebook) = (groups.lease(gang).unwrap(), groups.submit("nlp", gpus(1), 0));
    groups.site.silent_nodes.insert(groups.site.state.leases.get(&token).unwrap().value.parts[0].node);
    groups.site.lose(token);
    groups.site.join("late", NodeModel { gpu_type: "h100", ..mock_v100() });
    assert_eq!(groups.cycle().places, [], "while its other machine lets it go");
    groups.site.drain(token);
    assert_eq!(groups.cycle().places, [], "in its backoff");
    groups.site.wait_ms(MINUTE);
    groups.settle();
    assert!(!groups.runs(notebook));
}

#[test]
fn a_requeued_gang_keeps_its_guarantee_headroom_while_a_short_job_runs() {
    for has_seen_backoff in [false, true] {
        let mut groups = Groups::equal();
        let [gang, ..] = ["nlp", "vision"].map(|tenant| groups.submit(tenant, whole(2), 480));
        (0..4).for_each(|_| _ = groups.submit("speech", gpus(4), 480));
        (0..4).for_each(|_| _ = groups.submit("vision", gpus(4), 60));
        let [notebook, short] = [(1, 0), (4, 5)].map(|(count, minutes)| groups.submit("nlp", gpus(count), minutes));
        groups.site.wait_ms(MINUTE);
        let token = groups.lease(gang).unwrap();
        groups.site.silent_nodes.insert(groups.site.state.leases.get(&token).unwrap().value.parts[0].node);
        groups.site.lose(token);
        groups.site.drain(token);
        if !has_seen_backoff {
            groups.site.wait_ms(MINUTE);
        }
        groups.settle();
        groups.site.wait_ms(MINUTE);
        groups.settle();
        assert!(groups.runs(short) && !groups.runs(notebook), "{has_seen_backoff}");
        groups.site.silent_nodes.clear();
        groups.settle();
        groups.site.finish(groups.lease(short).unwrap());
        groups.settle();
        assert!(groups.runs(gang), "{has_seen_backoff}");
    }
}

#[test]
fn why_names_both_an_overtaking_job_and_a_future_preemption_victim() {
    let mut groups = Groups::new(2, [16; 3]);
    let holder = groups.submit("nlp", gpus(8), 60);
    groups.site.tenant(SetTenant { name: "guests".into(), ..SetTenant::default() });
    let borrower = groups.submit("guests", gpus(8), 0);
    let gang = groups.site.submit_limited("vision", whole(2), 0, &[], 120 * MINUTE);
    groups.site.state.meta.settings.planning.preemptions = 0;
    let later = groups.site.submit_limited("nlp", gpus(8), 0, &[], 480 * MINUTE);
    groups.site.finish(groups.lease(holder).unwrap());
    groups.settle();
    groups.site.state.meta.settings.planning.preemptions = 3;
    assert!(groups.runs(later));
    groups.tells(gang, &format!("job {borrower} will be preempted"));
    groups.tells(gang, &format!("job {later}, submitted later, went first"));
}

#[test]
fn why_names_the_later_job_that_uses_the_tenants_guarantee() {
    let (mut groups, gang, notebook) = with_a_node_away();
    groups.site.wait_ms(31 * MINUTE);
    groups.settle();
    assert!(groups.runs(notebook));
    groups.tells(
        gang,
        &format!("17 of 16 guaranteed h100; it would be within the guarantee without job {notebook}, submitted later"),
    );
}

#[test]
fn a_planned_start_does_not_preempt_a_job_that_stops_borrowing() {
    let mut groups = Groups::new(2, [8, 16, 0]);
    groups.submit("vision", gpus(8), 1);
    groups.submit("vision", gpus(8), 60);
    let gang = groups.submit("speech", whole(2), 60);
    let (why, now_ms) = (groups.why(gang), groups.site.state.meta.clock_ms);
    assert!(matches!(why.latest, Start::At(at_ms) if at_ms > now_ms + 59 * MINUTE), "{why:#?}");
}

#[test]
fn a_job_behind_a_planned_start_reports_gpus_busy_if_no_gpu_is_free() {
    let mut groups = Groups::equal();
    (0..2).for_each(|_| _ = groups.submit("vision", gpus(8), 60));
    ["nlp", "speech"].into_iter().for_each(|tenant| _ = groups.submit(tenant, whole(2), 60));
    groups.submit("speech", gpus(1), 0);
    groups.submit("nlp", gpus(8), 60);
    let behind = groups.submit("nlp", gpus(8), 60);
    assert_eq!(groups.why(behind).reason.code(), "GPUS_BUSY");
}

#[test]
fn a_later_job_may_use_only_the_unreserved_part_of_the_guarantee() {
    let mut groups = Groups::new(1, [0, 4, 8]);
    groups.submit("vision", gpus(1), 0);
    groups.submit("nlp", gpus(7), 1_200);
    let first = groups.submit("nlp", gpus(7), 0);
    groups.submit("speech", gpus(2), 0);
    let notebook = groups.submit("nlp", gpus(1), 0);
    assert!(groups.runs(notebook) && !groups.runs(first));

    let mut groups = Groups::new(1, [0, 4, 8]);
    groups.submit("vision", gpus(1), 0);
    groups.submit("nlp", gpus(7), 1_200);
    let first = groups.submit("nlp", gpus(8), 0);
    groups.submit("speech", gpus(2), 0);
    let notebook = groups.submit("nlp", gpus(1), 0);
    groups.tells(notebook, &format!("(it uses 7 of 8 h100), but those resources are reserved for job {first}"));
}

#[test]
fn why_names_a_job_that_holds_most_cores_of_a_node_that_a_gang_needs() {
    let mut groups = Groups::new(3, [16; 3]);
    let holder = groups.submit("speech", on("n2", Shape { cores_per_rank: 49, ..gpus(0) }), 0);
    groups.submit("nlp", whole(2), 60);
    let gang = groups.submit("speech", whole(2), 60);
    groups.tells(gang, "n2 has enough free GPUs, but only");
    groups.tells(gang, &format!("cores that the job needs, because of job {holder}"));
}

#[test]
fn why_names_the_later_jobs_ahead_of_a_preempted_one() {
    let mut groups = Groups::equal();
    let gang = groups.submit("nlp", whole(5), 60);
    groups.submit("vision", whole(2), 5);
    let later = groups.submit("speech", whole(2), 480);
    groups.tells(
        gang,
        &format!("job {later}, submitted later, went first, probably since it started within the guarantee of speech"),
    );
}

#[test]
fn why_names_the_guarantees_that_protect_preemptible_jobs() {
    let mut groups = Groups::new(3, [8; 3]);
    groups.site.urgent_and_low();
    ["nlp", "speech"].into_iter().for_each(|tenant| _ = groups.site.submit_of("low", tenant, gpus(8)));
    groups.submit("vision", gpus(8), 60);
    let urgent = groups.site.submit_of("high", "vision", gpus(8));
    groups.tells(urgent, "it cannot preempt: that would take nlp, speech below the guarantee");
}

#[test]
fn a_guaranteed_job_is_not_preempted_because_a_later_job_borrows() {
    let mut groups = Groups::new(3, [16, 8, 1]);
    let gang = groups.submit("vision", whole(2), 0);
    groups.submit("vision", gpus(1), 0);
    groups.submit("nlp", gpus(1), 0);
    let waits = groups.submit("speech", gpus(8), 0);
    assert!(groups.runs(gang));
    groups.tells(waits, &format!("job {gang} on n1 is within the guarantee of vision"));
}

#[test]
fn preemption_prefers_victims_that_leave_their_tenant_its_guarantee() {
    let mut groups = Groups::equal();
    let rest = [0; 3].map(|_| groups.submit("default", gpus(8), 0));
    groups.site.wait_ms(60 * MINUTE);
    let gang = groups.submit("vision", whole(3), 0);
    groups.submit("speech", gpus(1), 0);
    assert!(groups.runs(gang) && rest.iter().filter(|job| groups.runs(**job)).count() == 2);
}

#[test]
fn a_borrowing_job_does_not_delay_a_gangs_planned_start() {
    for (nodes, minutes) in [(6, 0), (6, 30), (4, 0)] {
        let mut groups = Groups::equal();
        for (tenant, size) in [("vision", 1), ("nlp", 2), ("speech", 2)] {
            groups.submit(tenant, whole(size), 10);
        }
        let gang = groups.submit("vision", whole(nodes), 5);
        let before = groups.why(gang).latest;
        let notebook = groups.submit("speech", gpus(1), minutes);
        assert!(matches!(before, Start::At(_)) && groups.why(gang).latest == before, "{nodes} {minutes}");
        assert!(nodes < 6 || groups.why(notebook).reason.code() == "RESERVED");
    }
}

#[test]
fn why_names_the_later_job_that_took_a_reserved_node() {
    let mut groups = Groups::equal();
    (0..4).for_each(|_| _ = groups.submit("vision", gpus(8), 2));
    groups.submit("nlp", gpus(8), 0);
    let gang = groups.submit("vision", whole(5), 5);
    let notebook = groups.submit("speech", gpus(1), 0);
    groups.tells(
        gang,
        &format!(
            "job {notebook}, submitted later, went first, probably since it started within the guarantee of speech"
        ),
    );
}

#[test]
fn the_queue_lists_a_blocked_job_after_the_gang_that_blocks_it() {
    for tenant in ["speech", "default"] {
        let mut groups = Groups::equal();
        groups.submit("vision", whole(2), 10);
        groups.submit("nlp", whole(2), 10);
        let gang = groups.submit("speech", whole(4), 5);
        let notebook = groups.submit(tenant, gpus(1), 0);
        assert_eq!(groups.why(notebook).reason.code(), "RESERVED");
        assert_eq!(groups.outlook().queue(&groups.site.state).collect::<Vec<_>>(), [gang, notebook]);
    }
}

#[test]
fn why_reports_how_long_often_preempted_borrowers_are_protected() {
    let mut groups = Groups::equal();
    groups.submit("nlp", whole(2), 600);
    let borrowers = [0; 2].map(|_| groups.submit("vision", whole(2), 600));
    for _ in 0..6 {
        let quick = groups.submit("speech", gpus(1), 1);
        let token = groups.lease(quick).expect("it is guaranteed");
        groups.site.finish(token);
        groups.settle();
    }
    for shape in [gpus(1), whole(2)] {
        let waits = groups.submit("speech", shape, 0);
        groups
            .tells(waits, "speech is within its guarantee (it uses 0 of 16 h100), but the jobs that it would preempt");
        groups.tells(waits, "it was preempted 3 times and is protected until its attempt has run 1 h");
        let report = groups.why(waits);
        assert!(report.holders.iter().all(|holder| borrowers.contains(&holder.job)), "{:?}", report.holders);
        assert!(report.latest <= Start::At(groups.site.state.meta.clock_ms + 61 * MINUTE), "{:?}", report.latest);
        assert_eq!(groups.outlook().start(TaskKey::only(waits)), report.latest);
        groups.site.cancel(waits);
    }
}

#[test]
fn a_gangs_pending_reason_survives_a_preemption_for_another_job() {
    let mut groups = Groups::equal();
    groups.submit("nlp", whole(2), 60);
    (0..5).for_each(|_| _ = groups.submit("vision", gpus(8), 60));
    let gang = groups.submit("nlp", whole(6), 5);
    groups.site.submit_limited("speech", gpus(8), 0, &[], 60 * MINUTE);
    assert_eq!(groups.cycle().preempts.len(), 1);
    groups.tells(gang, "the GPUs that it needs are guaranteed to tenants with pending jobs: vision");
}

#[test]
fn a_quota_is_reported_as_the_reason_even_if_the_cluster_is_full() {
    let guaranteed = Some([("h100".to_owned(), 8)].into());
    let of_type = SetTenant { guaranteed, may_borrow: Some(false), ..SetTenant::default() };
    for limit in [of_type, SetTenant { limit_cores: Some(Some(100)), ..SetTenant::default() }] {
        let mut groups = Groups::new(2, [0; 3]);
        groups.site.tenant(SetTenant { name: "infra".into(), ..limit });
        let own = [0; 3].map(|_| groups.submit("infra", gpus(4), 0));
        groups.submit("default", gpus(8), 0);
        let report = groups.why(own[2]);
        assert_eq!((report.reason.code(), groups.site.reason(own[2]).code()), ("QUOTA", "QUOTA"));
        assert_eq!(report.holders.iter().map(|holder| holder.job).collect::<Vec<_>>(), own[..2]);
    }
}

#[test]
fn why_names_the_resource_that_the_requested_node_lacks() {
    let mut groups = Groups::new(1, [0; 3]);
    groups.site.join("small", cpu_only());
    let large = Shape { mem_mib_per_rank: 102_400, ..gpus(0) };
    for (shape, lacks) in
        [(large, "memory: small has 32 GiB, it needs 100 GiB"), (gpus(1), "GPUs: small has 0, it needs 1")]
    {
        let job = groups.submit("default", on("small", shape), 0);
        let reason = groups.why(job).reason;
        assert!(reason.to_string().ends_with(lacks) && !reason.advice().contains("label"), "{reason}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// Every plan is accepted and the cluster settles. Each job that still waits within its guarantee reports a true
    /// cause; none waits for a node that only borrowers hold.
    #[test]
    fn a_job_within_its_guarantee_starts_or_reports_why_not(
        nodes in 1..=4usize,
        guarantees in proptest::array::uniform3(prop_oneof![Just(0u32), Just(4), Just(8), Just(16)]),
        (preemptions, min_run) in (0..4u32, 0..4u64),
        jobs in proptest::collection::vec((0..4usize, 0..7usize, 0..3u64, 0..8u8), 4..20),
    ) {
        let mut groups = Groups::new(nodes, guarantees);
        let min_run_ms = if min_run == 0 { 10 * MINUTE } else { 0 };
        groups.site.policy(SetPolicy { preemptions: Some(preemptions), min_run_ms: Some(min_run_ms), ..SetPolicy::default() });
        let mut all = Vec::new();
        for (group, size, hours, what) in jobs {
            let shape = [gpus(1), gpus(2), gpus(7), gpus(8), whole(2), whole(3), on("n1", gpus(1))][size].clone();
            let asks = shape.gpus();
            all.push((groups.submit(GROUPS.get(group).unwrap_or(&"default"), shape, hours * 600), group, asks));
            if let Some(token) = groups.lease(all[usize::from(what) % all.len()].0).filter(|_| what < 2) {
                groups.site.finish(token);
            }
            groups.site.wait_ms(u64::from(what) * 1_000);
            groups.settle();
        }
        let state = &groups.site.state;
        let borrowed = Borrowed::without(state, &BTreeSet::new());
        let waiting: Vec<JobId> = groups.outlook().queue(state).collect();
        for (job, group, asks) in all.into_iter().filter(|(job, ..)| waiting.contains(job)) {
            let tenant = state.jobs.get(&job).unwrap().value.tenant;
            let uses = state.tenants.get(&tenant).unwrap().used.all_gpus();
            let is_within = guarantees.get(group).is_some_and(|most| uses + u64::from(asks) <= u64::from(*most));
            let report = groups.why(job);
            let lines: Vec<&String> = report.assumes.iter().filter(|line| line.contains("guarantee (it uses")).collect();
            prop_assert_eq!(lines.len(), usize::from(is_within), "job {}: {:?}", job, report);
            for line in lines {
                prop_assert!(!line.contains("preemption is off") || preemptions == 0, "{}", line);
                prop_assert!(!line.contains("no more preemption is needed"), "nothing is ending: {}", line);
                let is_vague = line.contains("nodes cannot all be freed at once") || line.contains("is borrowing, but");
                prop_assert!(!is_vague, "{}", line);
                for (token, lease) in state.leases.iter() {
                    let named = format!("job {} on ", lease.value.task.job);
                    let claims = line.split(';').any(|part| part.contains(&named) && part.contains("within the"));
                    prop_assert!(!claims || borrowed.is_covered(*token), "{}", line);
                }
            }
        }
    }
}
