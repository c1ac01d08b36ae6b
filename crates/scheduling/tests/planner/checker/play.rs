//! Plays a scenario on the real planner and state machine, and records what happens in the model's terms.

use std::sync::LazyLock;

use scheduling::plan::{Cache, Limits, plan};
use scheduling::topology::bandwidth::BandwidthCache;
use statemachine::command::{Preempt, SetPolicy, SetPriority, SetTenant};
use statemachine::record::{GpuShare, Lease, Partition, ShareSize};
use statemachine::spec::{HostResources, Shape};
use statemachine::{Command, JobId, NodeId, Outcome};

use super::model::{Cluster, Job, Part};
use super::scenario::{CLASSES, GPU, Node, Request, Scenario, Tenant};
use crate::gpu_shares::share;
use crate::site::{NodeModel, Site, on_nodes, pairs};

const GPU_TYPE: &str = "h100";
/// Far more cycles than any chain of preemptions among a scenario's jobs needs.
const MAX_CYCLES: usize = 100;

/// Computing these anew for each plan would take nearly all of the checker's time.
pub static BANDWIDTHS: LazyLock<BandwidthCache> = LazyLock::new(BandwidthCache::default);

/// What followed one submission, until nothing changed any more.
pub struct Episode {
    /// The submitted job.
    pub job: usize,
    pub starts: Vec<Start>,
    pub preemptions: Vec<Preemption>,
    pub after: Cluster,
    /// The jobs that wait in the end, except those that a reservation for another job may hold up.
    pub waiting: Vec<Job>,
    /// For a scenario's last job: whether it starts with one more node that is idle, and with one that is silent.
    pub starts_with_spare_node: Option<[bool; 2]>,
}

/// A job that started on free resources.
pub struct Start {
    pub before: Cluster,
    pub job: Job,
}

pub struct Preemption {
    pub before: Cluster,
    pub job: Job,
    pub victims: Vec<usize>,
    /// Where the job is to start.
    pub nodes: Vec<usize>,
}

impl Episode {
    pub fn has_started(&self) -> bool {
        let mut jobs = self.starts.iter().map(|start| &start.job).chain(self.preemptions.iter().map(|it| &it.job));
        jobs.any(|job| job.id == self.job)
    }
}

/// Submits the jobs one by one. Those left waiting are cancelled, so that each submission meets an empty queue.
pub fn play(scenario: &Scenario) -> Vec<Episode> {
    let mut player = Player::new(scenario);
    let mut episodes = Vec::new();
    for (nth, request) in scenario.requests.iter().enumerate() {
        player.site.wait_ms(request.after_s * 1_000);
        let starts_beside_spare_node = |is_silent: bool| {
            let mut larger = player.fork();
            let node = larger.join(scenario.spare_node);
            larger.site.silent_nodes.extend(is_silent.then_some(node));
            larger.run(*request).has_started()
        };
        let is_last = nth + 1 == scenario.requests.len();
        let starts_with_spare_node = is_last.then(|| [false, true].map(starts_beside_spare_node));
        episodes.push(Episode { starts_with_spare_node, ..player.run(*request) });
        for job in player.pending() {
            player.site.cancel(job);
        }
    }
    assert_eq!(player.site.state.check(), Ok(()));
    episodes
}

struct Player {
    site: Site,
    nodes: Vec<(NodeId, Node)>,
    tenants: Vec<Tenant>,
    /// All submitted jobs, without their parts.
    jobs: Vec<(JobId, Job)>,
}

impl Player {
    fn new(scenario: &Scenario) -> Self {
        let tenants = scenario.tenants.clone();
        let mut player = Self { site: Site::default(), nodes: Vec::new(), tenants, jobs: Vec::new() };
        for node in &scenario.nodes {
            player.join(*node);
        }
        for tenant in &scenario.tenants {
            player.site.tenant(SetTenant {
                name: tenant.name.into(),
                parent: tenant.parent.map(String::from),
                guaranteed: tenant.guaranteed_gpus.map(|gpus| [(GPU_TYPE.into(), gpus)].into()),
                limit_gpus: Some(tenant.limit_gpus),
                ..SetTenant::default()
            });
        }
        for owner in scenario.nodes.iter().filter_map(|node| node.owner) {
            let constraint = format!("owner={owner}").parse().unwrap();
            let partition = Some(Partition { constraint, owners: vec![owner.into()], ..Partition::default() });
            player.apply(Command::SetPartition { name: owner.into(), partition });
            let partition = Some(Partition { is_default: true, ..Partition::default() });
            player.apply(Command::SetPartition { name: "all".into(), partition });
        }
        for class in CLASSES {
            player.apply(Command::SetPriority(SetPriority {
                name: class.name.into(),
                create: true,
                value: class.value,
                tenants: Vec::new(),
                preempts: class.preempts,
                preemptible: class.preemptible,
                across_tenants: false,
            }));
        }
        // The model has no time slicing, and no protection after repeated preemptions.
        player.site.policy(SetPolicy { turn_gpu_ms: Some(0), preemptions: Some(100), ..SetPolicy::default() });
        player
    }

    fn fork(&self) -> Self {
        let site = Site { state: self.site.state.clone(), ..Site::default() };
        Self { site, nodes: self.nodes.clone(), tenants: self.tenants.clone(), jobs: self.jobs.clone() }
    }

    fn apply(&mut self, command: Command) {
        let outcome = self.site.command(command);
        assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
    }

    fn join(&mut self, node: Node) -> NodeId {
        let model = NodeModel {
            gpu_type: GPU_TYPE,
            class: pairs(node.gpus as u8, 2, 20_000),
            cores_by_numa: vec![node.cores as u16 / 2; 2],
            mem_mib: u64::from(node.mem_gib) << 10,
        };
        let labels = Vec::from_iter(node.owner.map(|owner| ("owner", owner)));
        let id = self.site.join_with(&format!("n{}", self.nodes.len()), model, &labels);
        self.nodes.push((id, node));
        id
    }

    fn submit(&mut self, request: Request) -> usize {
        // A job has both a class and its user's number only if the class is a default.
        let default_class = Some(request.class.map_or("", |class| class.name).into());
        self.site.policy(SetPolicy { default_class, ..SetPolicy::default() });
        let submitted = self.site.submit_for(request.tenant, shape_of(request), request.number.unwrap_or(0), &[]);
        let id = self.jobs.len();
        self.jobs.push((submitted, Job { id, request, parts: Vec::new(), preempted_for: Vec::new() }));
        id
    }

    /// Submits a job and plans until nothing changes. Preemptions are carried out one at a time, so that each is judged
    /// in a cluster in which no other is under way.
    fn run(&mut self, request: Request) -> Episode {
        let (job, mut cache) = (self.submit(request), Cache::with(&BANDWIDTHS));
        let (mut starts, mut preemptions) = (Vec::new(), Vec::new());
        for _ in 0..MAX_CYCLES {
            let plan = plan(&self.site.state, &mut cache, &Limits::default(), &self.site.silent_nodes);
            let mut cluster = self.cluster();
            let is_held_up = |id: &JobId| {
                let mut reserved = plan.planned_starts.iter().map(|start| &start.task.job).chain(&plan.firsts);
                reserved.any(|other| other != id)
            };
            if !plan.places.is_empty() {
                let claims = self.site.state.claims.clone();
                for token in self.site.grant(&plan) {
                    self.site.started(token);
                    let lease = &self.site.state.leases.get(&token).unwrap().value;
                    let started = self.running_job(lease);
                    if !claims.contains(&lease.task) && !is_held_up(&lease.task.job) {
                        starts.push(Start { before: cluster.clone(), job: started.clone() });
                    }
                    cluster.running.push(started);
                }
            } else if let Some(preempt) = plan.preempts.first() {
                preemptions.push(self.preempt(preempt));
            } else {
                let waiting = self.pending().into_iter().filter(|id| !is_held_up(id));
                let waiting = waiting.map(|id| self.job(id).clone()).collect();
                let starts_with_spare_node = None;
                return Episode { job, starts, preemptions, after: cluster, waiting, starts_with_spare_node };
            }
        }
        panic!("the jobs never stop preempting each other");
    }

    fn preempt(&mut self, preempt: &Preempt) -> Preemption {
        let (before, job) = (self.cluster(), self.job(preempt.task.job).clone());
        self.apply(Command::Preempt(preempt.clone()));
        let mut victims = Vec::new();
        for token in &preempt.victims {
            let victim = self.job(self.site.state.leases.get(token).unwrap().value.task.job).id;
            self.jobs[victim].1.preempted_for.push(job.id);
            self.site.drain(*token);
            victims.push(victim);
        }
        let nodes = preempt.parts.iter().map(|part| self.position_of(part.node)).collect();
        Preemption { before, job, victims, nodes }
    }

    fn position_of(&self, node: NodeId) -> usize {
        self.nodes.iter().position(|(id, _)| *id == node).unwrap()
    }

    fn pending(&self) -> Vec<JobId> {
        self.site.state.index.queue.keys().map(|key| key.task.job).collect()
    }

    fn job(&self, id: JobId) -> &Job {
        let (_, job) = self.jobs.iter().find(|(other, _)| *other == id).unwrap();
        job
    }

    fn running_job(&self, lease: &Lease) -> Job {
        let parts = lease.parts.iter().map(|part| Part {
            node: self.position_of(part.node),
            slots: part.gpu_order.clone(),
            milli_per_slot: GpuShare::milli_or_full(part.share),
            cores: part.cores_by_numa.iter().copied().map(u32::from).sum(),
            mem_mib: part.mem_mib as u32,
        });
        Job { parts: parts.collect(), ..self.job(lease.task.job).clone() }
    }

    fn cluster(&self) -> Cluster {
        Cluster {
            nodes: self.nodes.iter().map(|(_, node)| *node).collect(),
            tenants: self.tenants.clone(),
            running: self.site.state.leases.iter().map(|(_, lease)| self.running_job(&lease.value)).collect(),
        }
    }
}

fn shape_of(request: Request) -> Shape {
    let gpus = match request.gpu_milli % GPU {
        0 => on_nodes(request.nodes as u16).gpus((request.gpu_milli / GPU) as u16),
        milli => share(ShareSize::Milli(milli as u16)),
    };
    Shape {
        cores_per_rank: request.cores.unwrap_or(0) as u16,
        mem_mib_per_rank: u64::from(request.mem_gib.unwrap_or(0)) << 10,
        host: if request.is_exclusive { HostResources::Whole } else { gpus.host },
        ..gpus
    }
}
