//! "Cannot run" and "starts now" agree with what the planner then does. A dry run is `why` for the newest job, and a
//! partition reaches the planner as a constraint.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::select;
use scheduling::explain::{feasibility_view, infeasibility};
use scheduling::{Cache, Limits, Plan, Reason, Start, Why, plan, recall, why};
use statemachine::command::{CreateReservation, NodeSelection, SetTenant};
use statemachine::record::{ShareRequest, ShareSize, StoredReply};
use statemachine::{Command, JobId, Outcome, Reply, TaskKey};

use crate::site::{Site, hgx, job_request, mock_v100, on_nodes};

const MINUTE: u64 = 60_000;
const TENANTS: [&str; 2] = ["a", "b"];

#[derive(Clone, Debug, Default)]
struct Request {
    tenant: String,
    /// 0 = any.
    nodes: u16,
    gpus: u16,
    gpu_type: Option<String>,
    mix_types: bool,
    share: Option<ShareSize>,
    cores: u16,
    mem_mib: u64,
    limit_ms: u64,
    partition: Option<bool>,
    in_reservation: bool,
    /// A device or a license.
    device: Option<(&'static str, u32)>,
}

prop_compose! {
    fn requests()(
        tenant in select(TENANTS.to_vec()),
        (nodes, gpus) in select(vec![(1, 1), (1, 0), (1, 2), (1, 4), (1, 8), (2, 1), (2, 4), (0, 8), (0, 12)]),
        gpu_type in weighted(0.2, select(vec!["v100", "h100"])),
        share in weighted(0.2, select(vec![ShareSize::Milli(500), ShareSize::MemMib(20_000), ShareSize::MemMib(40_000)])),
        cores in weighted(0.2, select(vec![2, 24, 64])),
        minutes in select(vec![10, 0, 50, 300]),
        partition in weighted(0.2, any::<bool>()),
        in_reservation in prop::bool::weighted(0.3),
        device in weighted(0.3, (select(vec!["fpga", "solver"]), 1..4_u32)),
    ) -> Request {
        let (nodes, gpus) = if share.is_some() { (1, 1) } else { (nodes, gpus) };
        let (tenant, gpu_type) = (tenant.into(), gpu_type.filter(|_| gpus > 0).map(Into::into));
        let (cores, limit_ms) = (cores.unwrap_or(0), minutes * MINUTE);
        let resources = Request { nodes, gpus, gpu_type, share, cores, device, ..Request::default() };
        Request { tenant, limit_ms, partition, in_reservation, ..resources }
    }
}

#[derive(Clone, Debug, Default)]
struct Quota {
    gpus: Option<u32>,
    v100: Option<u32>,
    h100: Option<u32>,
    cores: Option<u32>,
    budget_minutes: Option<u64>,
    max_minutes: Option<u64>,
}

prop_compose! {
    fn quotas()(
        gpus in weighted(0.3, 1..9_u32),
        v100 in weighted(0.2, 0..5_u32),
        h100 in weighted(0.2, 0..5_u32),
        cores in weighted(0.2, 8..50_u32),
        budget_minutes in weighted(0.2, 20..700_u64),
        max_minutes in weighted(0.2, 20..60_u64),
    ) -> Quota {
        Quota { gpus, v100, h100, cores, budget_minutes, max_minutes }
    }
}

#[derive(Clone, Debug, Default)]
struct NodeSetup {
    is_h100: bool,
    has_fpgas: bool,
    partition: bool,
    is_reserved: bool,
    is_out: bool,
}

prop_compose! {
    fn nodes()(flags in any::<[bool; 3]>(), is_reserved in prop::bool::weighted(0.3), is_out in prop::bool::weighted(0.1)) -> NodeSetup {
        NodeSetup { is_h100: flags[0], has_fpgas: flags[1], partition: flags[2], is_reserved, is_out }
    }
}

#[derive(Clone, Debug, Default)]
struct Scenario {
    nodes: Vec<NodeSetup>,
    quotas: [Quota; 2],
    is_reservation_ahead: bool,
    earlier: Vec<Request>,
    request: Request,
}

prop_compose! {
    fn scenarios()(
        nodes in vec(nodes(), 1..5),
        quotas in [quotas(), quotas()],
        is_reservation_ahead in any::<bool>(),
        earlier in vec(requests(), 0..8),
        request in requests(),
    ) -> Scenario {
        Scenario { nodes, quotas, is_reservation_ahead, earlier, request }
    }
}

#[track_caller]
fn apply(site: &mut Site, command: Command) {
    let outcome = site.command(command);
    assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
}

impl Scenario {
    /// The cluster before `request` is submitted.
    fn site(&self) -> Site {
        let mut site = Site { tick_ms: 0, ..Site::default() };
        let (mut reserved, mut out) = (Vec::new(), Vec::new());
        for (index, node) in self.nodes.iter().enumerate() {
            let (name, model) = (format!("n{index}"), if node.is_h100 { hgx("h100") } else { mock_v100() });
            let mut registration = site.registration(&name, model, &[("partition", &node.partition.to_string())]);
            registration.devices = node.has_fpgas.then(|| ("fpga".to_owned(), 0b11)).into_iter().collect();
            out.extend(Some(site.registered(registration)).filter(|_| node.is_out));
            reserved.extend(node.is_reserved.then_some(name));
        }
        apply(&mut site, Command::SetLicense { name: "solver".into(), count: 2 });
        for (name, quota) in TENANTS.into_iter().zip(&self.quotas) {
            let by_type = [("v100", quota.v100), ("h100", quota.h100)].into_iter();
            site.tenant(SetTenant {
                name: name.into(),
                limit_gpus: Some(quota.gpus),
                limit_by_type: Some(by_type.filter_map(|(name, limit)| Some((name.into(), limit?))).collect()),
                limit_cores: Some(quota.cores),
                budget_gpu_ms: Some(quota.budget_minutes.map(|minutes| minutes * MINUTE)),
                max_limit_ms: quota.max_minutes.map(|minutes| minutes * MINUTE),
                ..SetTenant::default()
            });
        }
        if !reserved.is_empty() {
            let create = CreateReservation {
                name: "demo".into(),
                nodes: NodeSelection { names: reserved.into_iter().collect(), ..NodeSelection::default() },
                start_wall_ms: site.state.meta.wall_ms + i64::from(self.is_reservation_ahead) * 30 * MINUTE as i64,
                duration_ms: 600 * MINUTE,
                ..CreateReservation::default()
            };
            apply(&mut site, Command::CreateReservation(create.into()));
        }
        out.into_iter().for_each(|node| site.out(node));
        site.wait_ms(1);
        for request in &self.earlier {
            if request.submit(&mut site).is_some() {
                site.grant(&next_plan(&site)).into_iter().for_each(|token| site.started(token));
            }
        }
        site
    }
}

impl Request {
    fn submit(&self, site: &mut Site) -> Option<JobId> {
        let mut shape = on_nodes(self.nodes).gpus(self.gpus);
        (shape.cores_per_rank, shape.mem_mib_per_rank, shape.mix_types) = (self.cores, self.mem_mib, self.mix_types);
        let selector = shape.node_selector.get_or_insert_default();
        selector.gpu_share = self.share.map(ShareRequest::new);
        selector.devices.extend(self.device.map(|(name, count)| (name.to_owned(), count)));
        if let Some(partition) = self.partition {
            selector.constraint = format!("partition={partition}").parse().unwrap();
        }
        shape.node_selector.take_if(|selector| selector.is_empty());
        let mut submit = job_request(&self.tenant, shape, 0, self.gpu_type.as_deref().as_slice(), self.limit_ms);
        if self.in_reservation && !site.state.reservations.is_empty() {
            submit.spec.terms.get_or_insert_default().reservation = "demo".into();
        }
        match site.command(Command::SubmitJob(submit.into())) {
            Outcome::Done(Reply::Stored(StoredReply::Job(job))) => Some(job),
            _ => None,
        }
    }

    /// Does what a suggestion says, as its reader would.
    fn follow(&mut self, site: &mut Site, suggestion: &str) {
        match suggestion.split(' ').collect::<Vec<_>>()[..] {
            ["no", "--constraint", ..] => self.partition = None,
            ["--mix-types"] => self.mix_types = true,
            ["ares", "update", _, "--time-limit", "none"] => self.limit_ms = 0,
            ["ares", "node", "resume", name] => {
                let node = *site.state.index.node_by_name.get(name).unwrap();
                apply(site, Command::NodeAdmin { node, out: None });
            }
            ["ares", "tenant", "set", name, flag, value, ..] => raise_quota(site, name, flag, value),
            ref flags => flags.chunks(2).for_each(|pair| self.set(pair[0], pair[1])),
        }
    }

    fn set(&mut self, flag: &str, value: &str) {
        match flag {
            "--tenant" => self.tenant = value.into(),
            "--gpu-type" => self.gpu_type = Some(value.into()),
            "--gpus" => (self.nodes, self.gpus) = (0, value.parse().unwrap()),
            "--nodes" => self.nodes = value.parse().unwrap(),
            "--gpus-per-node" => self.gpus = value.parse().unwrap(),
            "--cores" => self.cores = value.parse().unwrap(),
            "--mem" => self.mem_mib = value.trim_end_matches("MiB").parse().unwrap(),
            "--time-limit" => {
                let units = BTreeMap::from([("h", 60 * MINUTE), ("m", MINUTE), ("s", 1_000)]);
                let parts = value.split_inclusive(char::is_alphabetic).map(|part| part.split_at(part.len() - 1));
                self.limit_ms = parts.map(|(count, unit)| count.parse::<u64>().unwrap() * units[unit]).sum();
            }
            _ => panic!("unknown flag {flag}"),
        }
    }
}

fn raise_quota(site: &mut Site, tenant: &str, flag: &str, value: &str) {
    let mut set = SetTenant { name: tenant.into(), ..SetTenant::default() };
    match flag {
        "--limit-gpus" => set.limit_gpus = Some(value.parse().ok()),
        "--limit-cores" => set.limit_cores = Some(value.parse().ok()),
        _ => {
            let limits = value.split(',').map(|limit| limit.split_once(':').unwrap());
            set.limit_by_type = Some(limits.map(|(name, count)| (name.into(), count.parse().unwrap())).collect());
        }
    }
    let limited_types =
        |site: &Site| site.state.tenants.iter().map(|(_, it)| it.policy.limit.by_type.len()).sum::<usize>();
    let before = limited_types(site);
    apply(site, Command::SetTenant(set.into()));
    assert_eq!(limited_types(site), before, "{flag} {value} lifts another limit");
}

fn next_plan(site: &Site) -> Plan {
    let carryover = recall(&site.state, &mut Cache::default(), &site.silent_nodes);
    plan(&site.state, &mut Cache::default(), &Limits { carryover, ..Limits::default() }, &site.silent_nodes)
}

fn starts_now(site: &Site, job: JobId) -> bool {
    site.placed(&next_plan(site), job).is_some()
}

fn explain(site: &Site, job: JobId) -> Why {
    why(&site.state, &mut Cache::default(), TaskKey::only(job), &site.silent_nodes).unwrap()
}

/// Whether the job starts on the otherwise empty cluster: before, during or after the reservation.
fn ever_starts(scenario: &Scenario, resumes_nodes: bool) -> bool {
    let mut empty = Scenario { earlier: Vec::new(), ..scenario.clone() };
    empty.nodes.iter_mut().for_each(|node| node.is_out &= !resumes_nodes);
    let mut site = empty.site();
    let job = empty.request.submit(&mut site).unwrap();
    [0, 31, 600].into_iter().any(|minutes| {
        site.wait_ms(minutes * MINUTE);
        starts_now(&site, job)
    })
}

proptest! {
    #[test]
    fn a_submission_gets_a_warning_only_if_the_job_can_never_start(scenario in scenarios()) {
        let mut site = scenario.site();
        let Some(job) = scenario.request.submit(&mut site) else { return Ok(()) };
        let record = &site.state.jobs.get(&job).unwrap().value;
        let warning = infeasibility(&feasibility_view(&site.state), &mut Cache::default(), record);
        prop_assert_eq!(warning.is_none(), ever_starts(&scenario, true), "{:?}; {}", warning, site.reason(job));
    }

    #[test]
    fn pending_reasons_agree_with_the_planner(scenario in scenarios()) {
        let mut site = scenario.site();
        let Some(job) = scenario.request.submit(&mut site) else { return Ok(()) };
        let (why, starts) = (explain(&site, job), starts_now(&site, job));
        prop_assert_eq!(why.latest == Start::Now, starts);
        for reason in [&*why.reason, &site.reason(job)] {
            prop_assert_eq!(*reason == Reason::Soon, starts, "{}", reason);
            prop_assert!(!reason.is_infeasible() || !ever_starts(&scenario, true), "{}", reason);
        }
    }

    #[test]
    fn a_start_estimate_is_given_only_for_a_job_that_eventually_starts(scenario in scenarios()) {
        let mut site = scenario.site();
        let Some(job) = scenario.request.submit(&mut site) else { return Ok(()) };
        let why = explain(&site, job);
        prop_assert!(why.latest == Start::Unknown || ever_starts(&scenario, false), "{:?}", why);
    }

    #[test]
    fn following_a_suggestion_gives_a_job_that_can_start(scenario in scenarios()) {
        let mut site = scenario.site();
        let Some(job) = scenario.request.submit(&mut site) else { return Ok(()) };
        for suggestion in explain(&site, job).changes {
            let (mut site, mut request) = (scenario.site(), scenario.request.clone());
            request.follow(&mut site, &suggestion.ask);
            let job = request.submit(&mut site);
            prop_assert!(job.is_some(), "{:?} is refused", suggestion);
            let why = explain(&site, job.unwrap());
            let holds = if suggestion.start == Start::Now { why.placed.is_some() } else { !why.reason.is_infeasible() };
            prop_assert!(holds, "{:?}: {}", suggestion, why.reason);
        }
    }
}

#[test]
fn a_job_for_any_type_avoids_the_type_that_its_tenant_may_not_use() {
    for (v100, h100) in [(Some(0), None), (None, Some(0))] {
        let scenario = Scenario {
            nodes: [false, true].map(|is_h100| NodeSetup { is_h100, ..NodeSetup::default() }).into(),
            quotas: [Quota { v100, h100, ..Quota::default() }, Quota::default()],
            request: Request { tenant: "a".into(), nodes: 1, gpus: 1, ..Request::default() },
            ..Scenario::default()
        };
        assert!(ever_starts(&scenario, false), "{scenario:?}");
    }
}

#[test]
fn a_gang_that_may_mix_types_avoids_a_type_whose_limit_covers_only_one_of_its_nodes() {
    for (v100, h100) in [(Some(4), None), (None, Some(4))] {
        let scenario = Scenario {
            nodes: [false, false, true, true].map(|is_h100| NodeSetup { is_h100, ..NodeSetup::default() }).into(),
            quotas: [Quota { v100, h100, ..Quota::default() }, Quota::default()],
            request: Request { tenant: "a".into(), nodes: 2, gpus: 4, mix_types: true, ..Request::default() },
            ..Scenario::default()
        };
        assert!(ever_starts(&scenario, false), "{scenario:?}");
    }
}

#[test]
fn a_pending_reason_does_not_reuse_another_jobs_node_layout() {
    let open = |gpus| Request { tenant: "a".into(), gpus, ..Request::default() };
    let scenario = Scenario {
        nodes: [false, false, true].map(|is_reserved| NodeSetup { is_reserved, ..NodeSetup::default() }).into(),
        earlier: vec![Request { cores: 64, ..open(8) }],
        ..Scenario::default()
    };
    let mut site = scenario.site();
    let job = Request { limit_ms: 10 * MINUTE, ..open(12) }.submit(&mut site).unwrap();
    assert_eq!(site.reason(job).code(), "SET_ASIDE");
}
