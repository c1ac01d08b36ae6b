//! Small random clusters and jobs, described as an administrator and users would state them.

use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::select;

/// Thousandths of a GPU.
pub const GPU: u32 = 1_000;

/// Each tenant with its parent. Parents come first.
pub const TENANTS: [(&str, Option<&str>); 5] =
    [("lab", None), ("vision", Some("lab")), ("speech", Some("lab")), ("physics", None), ("guests", None)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Class {
    pub name: &'static str,
    pub value: i32,
    pub preempts: bool,
    pub preemptible: bool,
}

pub const CLASSES: [Class; 3] = [
    Class { name: "low", value: -10, preempts: false, preemptible: true },
    Class { name: "mid", value: 50, preempts: true, preemptible: true },
    Class { name: "high", value: 100, preempts: true, preemptible: false },
];

#[derive(Clone, Copy, Debug)]
pub struct Node {
    pub gpus: u32,
    pub cores: u32,
    pub mem_gib: u32,
    /// The tenant that owns it.
    pub owner: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
pub struct Tenant {
    pub name: &'static str,
    pub parent: Option<&'static str>,
    pub guaranteed_gpus: Option<u32>,
    pub limit_gpus: Option<u32>,
}

/// What a user submits. The amounts are per node, and `None` means that the user named none.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub tenant: &'static str,
    pub class: Option<Class>,
    /// The user's own `--priority`.
    pub number: Option<i32>,
    pub nodes: usize,
    /// No GPU, a share of one, or whole GPUs.
    pub gpu_milli: u32,
    pub cores: Option<u32>,
    pub mem_gib: Option<u32>,
    pub is_exclusive: bool,
    /// The time since the previous submission.
    pub after_s: u64,
}

#[derive(Clone, Debug)]
pub struct Scenario {
    pub nodes: Vec<Node>,
    pub tenants: Vec<Tenant>,
    /// In the order of submission.
    pub requests: Vec<Request>,
    /// A node that is not in the cluster, to try what it would change.
    pub spare_node: Node,
}

/// Every share of these nodes, and half of it, is a whole number of cores and GiB, so the model needs no rounding.
fn node() -> impl Strategy<Value = Node> {
    let sizes = (select(&[2, 4, 4, 8][..]), select(&[8, 16][..]));
    sizes.prop_map(|(gpus, cores_per_gpu)| Node { gpus, cores: gpus * cores_per_gpu, mem_gib: gpus * 16, owner: None })
}

pub const OWNERS: [&str; 3] = ["lab", "vision", "physics"];

fn tenants() -> impl Strategy<Value = Vec<Tenant>> {
    let tenant = |(name, parent)| {
        let quotas = (weighted(0.4, 1..=8u32), weighted(0.1, 2..=8u32));
        quotas.prop_map(move |(guaranteed_gpus, limit_gpus)| Tenant { name, parent, guaranteed_gpus, limit_gpus })
    };
    TENANTS.map(tenant).to_vec()
}

fn request(gpu_milli: &'static [u32]) -> impl Strategy<Value = Request> {
    let owner = (select(&TENANTS[..]), weighted(0.85, select(&CLASSES[..])), weighted(0.15, select(&[-20, 1_000][..])));
    let layout = (select(gpu_milli), prop::bool::weighted(0.15), prop::bool::weighted(0.08));
    let host = (weighted(0.25, select(&[1, 6, 12, 24][..])), weighted(0.2, select(&[1, 12, 28, 50][..])));
    (owner, layout, host, 1..600u64).prop_map(|(owner, layout, (cores, mem_gib), after_s)| {
        let (((tenant, _), class, number), (gpu_milli, is_gang, is_exclusive)) = (owner, layout);
        let is_share = gpu_milli % GPU != 0;
        let nodes = if is_gang && !is_share { 2 } else { 1 };
        let is_exclusive = is_exclusive && !is_share;
        Request { tenant, class, number, nodes, gpu_milli, cores, mem_gib, is_exclusive, after_s }
    })
}

pub fn scenario() -> impl Strategy<Value = Scenario> {
    const MIXED: &[u32] = &[0, 250, 500, 750, GPU, GPU, 2 * GPU, 2 * GPU, 4 * GPU];
    const WHOLE_GPUS: &[u32] = &[GPU, GPU, 2 * GPU, 2 * GPU, 3 * GPU, 4 * GPU];
    const MOSTLY_SHARES: &[u32] = &[0, 500, 750, 750, 750, GPU];
    let requests = |sizes| prop::collection::vec(request(sizes), 9);
    let requests = prop_oneof![3 => requests(MIXED), 4 => requests(WHOLE_GPUS), 1 => requests(MOSTLY_SHARES)];
    (prop::collection::vec(node(), 1..=3), tenants(), requests, node())
        .prop_map(|(nodes, tenants, requests, spare_node)| Scenario { nodes, tenants, requests, spare_node })
}

/// A scenario in which most nodes have an owner.
pub fn scenario_with_owners() -> impl Strategy<Value = Scenario> {
    let owners = prop::collection::vec(weighted(0.7, select(&OWNERS[..])), 3);
    (scenario(), owners).prop_map(|(mut scenario, owners)| {
        for (node, owner) in scenario.nodes.iter_mut().zip(owners) {
            node.owner = owner;
        }
        scenario
    })
}
