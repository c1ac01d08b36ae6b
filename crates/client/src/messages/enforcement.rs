//! What holds a job to its share of its nodes: `ares why` tells it of a job that runs.

use proto::{Client, v1};

use crate::connect::calls::machines_of;

const RESOURCES: [&str; 4] = ["memory", "cores", "devices", "processes"];

/// A text for each node of the job.
pub async fn describe_limits(client: &Client, job: &v1::Job) -> Vec<String> {
    let nodes = machines_of(client, std::slice::from_ref(job)).await;
    let is_its = |node: &&v1::Node| job.parts.iter().any(|part| part.node == node.name);
    nodes.iter().filter(is_its).filter_map(means).collect()
}

/// `n1: memory limited by cgroup v2, cores not limited`; `None` if the agent has not reported it.
fn means(node: &v1::Node) -> Option<String> {
    let means = |resource: &&str| Some(format!("{resource} {}", describe_mechanism(node.enforced.get(*resource)?)));
    let all: Vec<String> = RESOURCES.iter().filter_map(means).collect();
    (!all.is_empty()).then(|| format!("{}: {}", node.name, all.join(", ")))
}

fn describe_mechanism(code: &str) -> &str {
    match code {
        "cgroup1" => "limited by cgroup v1",
        "cgroup2" => "limited by cgroup v2",
        "watched" => "limited by polling",
        "pinned" => "limited by CPU affinity",
        "open" => "not limited",
        unknown => unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enforcement_mechanisms_are_listed_in_a_fixed_order() {
        let mechanisms =
            [("devices", "open"), ("memory", "watched")].map(|(what, by)| (what.to_owned(), by.to_owned()));
        let node = v1::Node { name: "n1".into(), enforced: mechanisms.into(), ..Default::default() };
        assert_eq!(means(&node).as_deref(), Some("n1: memory limited by polling, devices not limited"));
        assert_eq!(means(&v1::Node::default()), None);
    }
}
