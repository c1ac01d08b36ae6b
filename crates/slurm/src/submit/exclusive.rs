//! `--exclusive` below feature level 6, where the cluster knows no whole nodes. The job requests all cores and GPUs of a
//! node instead. It must ask for the same of each node, so one size of nodes is chosen.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use proto::v1;
use vocabulary::GpuHealth;

use super::environment::REQUESTED_GPUS;
use crate::query::accounts::Accounts;

/// How many GPUs like those of this node the job's user may hold at once in its tenant.
pub fn gpu_limit(accounts: &Accounts, account: &str, node: &v1::Node) -> u32 {
    let mut limits: Vec<u32> = Vec::new();
    for tenant in accounts.chain(account) {
        limits.extend(tenant.limit_gpus);
        limits.extend(tenant.limit_gpus_per_user);
        for gpu in &node.gpus {
            limits.extend(tenant.limit_by_type.get(&gpu.r#type));
            if !tenant.may_borrow {
                limits.push(tenant.guaranteed.get(&gpu.r#type).copied().unwrap_or(0));
            }
        }
    }
    limits.into_iter().min().unwrap_or(u32::MAX)
}

/// Changes the options of Ares so that the job fills machines of the most common size among those that could run it.
/// Returns false if the job needs nodes of several sizes, and so cannot fill them all.
pub fn take_all(words: &mut Vec<String>, machines: &[&v1::Node], gpu_limit: impl Fn(&v1::Node) -> u32) -> bool {
    let value = |option: &str| words.iter().rev().find_map(|word| word.strip_prefix(option));
    let number = |option: &str| value(option).and_then(|value| value.parse::<u32>().ok());
    let lists = |option: &str, name: &str| value(option).map(|list| list.split(',').any(|one| one == name));
    // Where the cluster chooses the number of nodes, any with a GPU may do.
    let gpus = number("--gpus-per-node=").or_else(|| number("--gpus=").map(|all| all.min(1)));
    let gpus = gpus.or(words.iter().any(|word| word.starts_with("--gpus=0.")).then_some(1));
    let usable =
        |node: &v1::Node| node.gpus.iter().filter(|gpu| lists("--gpu-type=", &gpu.r#type).unwrap_or(true)).count();
    let is_able = |node: &&v1::Node| {
        usable(node) >= gpus.unwrap_or(0) as usize
            && node.cores >= number("--cores=").unwrap_or(0)
            && lists("--nodelist=", &node.name).unwrap_or(true)
            && !lists("--exclude=", &node.name).unwrap_or(false)
            && value("--constraint=").is_none_or(|constraint| client::partitions::meets_constraint(node, constraint))
    };
    let able: Vec<&v1::Node> = machines.iter().copied().filter(is_able).collect();
    let mut sizes: BTreeMap<(u32, usize), u32> = BTreeMap::new();
    able.iter().for_each(|node| *sizes.entry((node.cores, usable(node))).or_default() += 1);
    let nodes = number("--nodes=").unwrap_or(1);
    let at_least = |(cores, all_gpus): (u32, usize)| {
        able.iter().filter(|node| node.cores >= cores && (gpus.is_some() || node.gpus.len() >= all_gpus)).count()
    };
    let common = sizes
        .iter()
        .filter(|(_, count)| **count >= nodes)
        .max_by_key(|((cores, gpus), count)| (**count, Reverse(*gpus), *cores));
    // Otherwise the largest share that enough nodes can provide.
    let shares = sizes.keys().flat_map(|(cores, _)| sizes.keys().map(|(_, gpus)| (*cores, *gpus)));
    let size = common.map(|(size, _)| *size).or_else(|| shares.filter(|size| at_least(*size) >= nodes as usize).max());
    // With too few nodes of any size, the cluster reports what the job lacks.
    let Some((cores, all_gpus)) = size.or(sizes.keys().next().copied()) else { return true };
    let total = number("--gpus=");
    let requested = number("--gpus-per-node=").or(total).filter(|count| *count > 0 && common.is_some());
    let is_healthy = |node: &v1::Node| {
        node.gpus.iter().all(|gpu| matches!(GpuHealth::parse(&gpu.health), GpuHealth::Ok | GpuHealth::Dirty))
    };
    let whole_nodes = able.iter().filter(|node| node.cores == cores && usable(node) >= all_gpus && is_healthy(node));
    let node_count = total.map_or(nodes, |total| total.div_ceil(all_gpus.max(1) as u32));
    // GPUs that the job did not request must not keep it from starting. Its cores already keep other jobs out.
    let is_allowed = |node: &v1::Node| node_count.saturating_mul(all_gpus as u32) <= gpu_limit(node);
    let can_hold_all = match common {
        Some(_) => whole_nodes.filter(|node| is_allowed(node)).count() >= node_count as usize,
        None => able.iter().any(|node| usable(node) >= all_gpus && is_allowed(node)),
    };
    if let Some(requested) = requested.filter(|_| can_hold_all) {
        let nodes = requested.div_ceil(all_gpus as u32);
        words.retain(|word| !word.starts_with("--gpus"));
        words.extend(total.map(|_| format!("--nodes={nodes}")));
        words.push(format!("--gpus-per-node={all_gpus}"));
        words.push(format!("--env={REQUESTED_GPUS}={}", requested.div_ceil(nodes)));
    }
    words.retain(|word| !word.starts_with("--cores="));
    words.push(format!("--cores={}", cores.max(1)));
    words.extend((gpus.is_none() && all_gpus > 0 && can_hold_all).then(|| format!("--gpus-per-node={all_gpus}")));
    if common.is_none() {
        return sizes.len() == 1;
    }
    // On a larger node, other jobs would fit beside this one.
    words.extend(able.iter().filter(|node| node.cores > cores).map(|node| format!("--exclude={}", node.name)));
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exclusive_job_requests_all_resources_of_eligible_nodes() {
        let node = |name: &str, cores, gpus| v1::Node {
            name: name.into(),
            cores,
            gpus: vec![v1::Gpu { r#type: "h100".into(), health: "OK".into(), ..Default::default() }; gpus],
            labels: [("rack".to_owned(), name.to_owned())].into(),
            ..Default::default()
        };
        let nodes = [node("a", 16, 0), node("b", 16, 0), node("c", 96, 8)];
        for (requested, wanted) in [
            ("--nodes=1", "--nodes=1 --cores=16 --exclude=c"),
            ("--gpus-per-node=4 --cores=8", "--gpus-per-node=8 --env=SLURM_REQUESTED_GPUS_PER_NODE=4 --cores=96"),
            ("--gpus=12", "--gpus=12 --cores=96"),
            ("--gpus=6", "--nodes=1 --gpus-per-node=8 --env=SLURM_REQUESTED_GPUS_PER_NODE=6 --cores=96"),
            ("--nodelist=c", "--nodelist=c --cores=96 --gpus-per-node=8"),
            ("--constraint=rack!=a&rack!=b", "--constraint=rack!=a&rack!=b --cores=96 --gpus-per-node=8"),
            ("--nodes=3", "--nodes=3 --cores=16"),
            ("--cores=32", "--cores=96 --gpus-per-node=8"),
            ("--gpus=1 --gpu-type=a100", "--gpus=1 --gpu-type=a100"),
        ] {
            let mut words: Vec<String> = requested.split(' ').map(str::to_owned).collect();
            take_all(&mut words, &nodes.each_ref(), |_| u32::MAX);
            assert_eq!(words.join(" "), wanted);
        }
        let mut degraded = node("d", 96, 8);
        degraded.gpus[0].health = "QUARANTINED".into();
        for (node, gpu_limit) in [(&nodes[2], 7), (&degraded, u32::MAX)] {
            let mut words = vec!["--gpus-per-node=2".to_owned()];
            take_all(&mut words, &[node], |_| gpu_limit);
            assert_eq!(words, ["--gpus-per-node=2", "--cores=96"]);
            let mut words = Vec::new();
            take_all(&mut words, &[node], |_| gpu_limit);
            assert_eq!(words, ["--cores=96"], "without a request for GPUs");
        }
    }

    #[test]
    fn the_gpu_limit_is_the_lowest_that_applies_to_the_nodes_gpus() {
        let gpus = vec![v1::Gpu { r#type: "h100".into(), ..Default::default() }];
        let node = v1::Node { gpus, ..Default::default() };
        let lab = || v1::Tenant { name: "lab".into(), may_borrow: true, ..Default::default() };
        for (tenant, wanted) in [
            (v1::Tenant { limit_gpus: Some(9), limit_gpus_per_user: Some(2), ..lab() }, 2),
            (v1::Tenant { limit_gpus: Some(0), ..lab() }, 0),
            (v1::Tenant { limit_by_type: [("a100".to_owned(), 1), ("h100".to_owned(), 8)].into(), ..lab() }, 8),
            (v1::Tenant { may_borrow: false, ..lab() }, 0),
            (lab(), u32::MAX),
        ] {
            assert_eq!(gpu_limit(&Accounts { tenants: vec![tenant], half_life_ms: 0 }, "lab", &node), wanted);
        }
    }
}
