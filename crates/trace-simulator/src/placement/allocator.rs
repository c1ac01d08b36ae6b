//! The nodes of one pool while jobs come and go. Finds room for a whole gang or for none of it. `score` chooses the
//! nodes.

use std::collections::{BTreeMap, BTreeSet};

use crate::placement::fragmentation::WorkloadMix;
use crate::placement::score::{NodeScorer, Score};
use crate::resources::{Capacity, NodePool, Request};
use crate::rng::Rng;

/// What a job holds on one node.
struct Allocation {
    node: usize,
    part: Request,
    /// The name of the GPU, if the job has a share of it.
    share: Option<u16>,
}

/// A gang goes on one node if its GPUs fit on the largest accepted one. A larger gang takes whole nodes of that
/// size, and a part of one more for the rest.
pub struct Allocator {
    world: NodePool,
    scorer: NodeScorer,
    rng: Rng,
    held: BTreeMap<usize, Vec<Allocation>>,
    /// Requests that found no room since a job last left.
    refused: BTreeSet<Request>,
}

impl Allocator {
    pub fn new(nodes: Vec<Capacity>, score: Score, kinds: WorkloadMix, seed: u64) -> Self {
        let scorer = NodeScorer::new(score, kinds, nodes.len());
        let world = NodePool::new(nodes);
        Self { world, scorer, rng: Rng::new(seed), held: BTreeMap::new(), refused: BTreeSet::new() }
    }

    /// GPU thousandths of all nodes.
    pub fn milli(&self) -> u64 {
        self.world.gpus() * u64::from(crate::resources::MILLI_PER_GPU)
    }

    /// The job would have room if all nodes were empty.
    pub fn could_ever_hold(&self, request: &Request) -> bool {
        let mut empty = NodePool::new(self.world.nodes.clone());
        let mut first = NodeScorer::new(Score::First, WorkloadMix::default(), empty.nodes.len());
        self.parts(request).iter().all(|part| {
            let found = first.choose(&empty, part, &mut |_| 0);
            if let Some((node, slot)) = found {
                empty.take(node, part, slot);
                first.touched(node, part);
            }
            found.is_some()
        })
    }

    /// Takes room for the whole job. If there is none, it takes nothing and returns false.
    pub fn take(&mut self, job: usize, request: &Request) -> bool {
        if self.refused.contains(request) {
            return false;
        }
        let mut held = Vec::new();
        for part in self.parts(request) {
            let Some((node, slot)) = self.scorer.choose(&self.world, &part, &mut |n| self.rng.below(n)) else {
                held.into_iter().for_each(|held| self.put_back(held));
                self.refused.insert(*request);
                return false;
            };
            let share = self.world.take(node, &part, slot);
            self.scorer.touched(node, &part);
            held.push(Allocation { node, part, share });
        }
        self.held.insert(job, held);
        true
    }

    /// Whether this request is already known not to fit.
    pub fn refuses(&self, request: &Request) -> bool {
        self.refused.contains(request)
    }

    /// Gives back what the job holds, if it holds anything.
    pub fn give(&mut self, job: usize) {
        if let Some(held) = self.held.remove(&job) {
            held.into_iter().for_each(|held| self.put_back(held));
            self.refused.clear();
        }
    }

    fn put_back(&mut self, held: Allocation) {
        self.world.free[held.node].give(&held.part, held.share);
        self.scorer.left(held.node, &held.part);
    }

    /// The parts of a job, each for one node.
    fn parts(&self, request: &Request) -> Vec<Request> {
        let acceptable = self.world.nodes.iter().filter(|node| request.accepts(node.gpu_type));
        let largest = acceptable.map(|node| node.gpus).max().unwrap_or(0).max(1);
        if request.gpus <= largest {
            return vec![*request];
        }
        let of = |total: u32, gpus: u32| (u64::from(total) * u64::from(gpus) / u64::from(request.gpus)) as u32;
        let part =
            |gpus| Request { gpus, cpus: of(request.cpus, gpus), mem_mib: of(request.mem_mib, gpus), ..*request };
        let whole = std::iter::repeat_n(largest, (request.gpus / largest) as usize);
        whole.chain(Some(request.gpus % largest).filter(|rest| *rest > 0)).map(part).collect()
    }
}
