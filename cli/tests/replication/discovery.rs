//! Clients and agents find their cluster when the replica that they were given is gone.

use crate::harness::{Cluster, ares, run};

#[test]
fn clients_find_the_cluster_after_their_replica_is_gone() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    cluster.until_node(0, "READY");
    cluster.join();
    cluster.join();
    let first = cluster.servers[0].clone();
    let via_first = |args: &[&str]| {
        let mut command = ares(args);
        command.env("ARES_SERVER", &first);
        run(command)
    };
    via_first(&["queue"]).ok();
    cluster.until("the file for clients names all replicas", |cluster| {
        let env = std::fs::read_to_string(cluster.path("r1").join("env")).unwrap_or_default();
        cluster.servers.iter().all(|server| env.contains(server))
    });
    cluster.until("the agent keeps all replicas", |cluster| {
        let kept = std::fs::read_to_string(cluster.path("n1").join("replicas")).unwrap_or_default();
        cluster.servers.iter().all(|server| kept.contains(server))
    });
    cluster.kill_replica(0);
    via_first(&["cluster", "status"]).ok().shows(&[&cluster.servers[1], &cluster.servers[2]]);
    let job = via_first(&["submit", "--", "true"]).ok().out.trim().to_owned();
    via_first(&["wait", &job]).ok();
}

#[test]
fn clients_do_not_submit_to_a_replica_reinstalled_as_a_new_cluster() {
    let mut cluster = Cluster::start();
    cluster.join();
    cluster.join();
    assert_eq!(cluster.submit(&["--hold"], "true"), "1");
    cluster.install_anew(0);
    let stranger = format!("{} belongs to another cluster", cluster.servers[0]);
    let mut has_warned = false;
    for id in 2..8 {
        let ran = cluster.ares(&["submit", "--hold", "--", "true"]).ok();
        assert_eq!(ran.out.trim_end(), id.to_string(), "the ids go on: {ran:?}");
        has_warned |= ran.err.contains(&stranger);
    }
    assert!(has_warned, "the one that is left out is named");
    cluster.ares(&["cluster", "status"]).ok().shows(&["OTHER CLUSTER"]).says(&[&stranger, "--join"]);
    // After all replicas are reinstalled, the client's cache of the old cluster must not interfere.
    cluster.kill_replica(1);
    cluster.kill_replica(2);
    assert_eq!(cluster.ares(&["submit", "--hold", "--", "true"]).ok().out.trim_end(), "1");
}

#[test]
fn a_client_rejects_a_different_cluster_at_the_same_address() {
    let mut cluster = Cluster::start();
    let client = proto::Client::new(cluster.servers.clone(), proto::Identity::default());
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let job = || runtime.block_on(client.get_job(proto::v1::GetJobRequest::of(1)));
    assert_eq!(cluster.submit(&["--hold"], "true"), "1");
    job().expect("its own job");
    cluster.install_anew(0);
    let mut command = ares(&["submit", "--hold", "--", "true"]);
    command.env("ARES_SERVER", &cluster.servers[0]);
    assert_eq!(run(command).ok().out.trim_end(), "1");
    assert_eq!(job().expect_err("job 1 is another one there").reason(), proto::reason::CLUSTER_MISMATCH.name);
}

#[test]
fn logs_are_not_read_from_another_clusters_agent_at_the_same_address() {
    let port = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a free port");
    let with_job = |text: &str| {
        let mut cluster = Cluster::start();
        cluster.agent("n1", &["--listen", &port.to_string()]);
        cluster.ares(&["run", "--", "echo", text]).ok();
        cluster
    };
    let mut ours = with_job("ours");
    ours.kill_agent("n1");
    let _theirs = with_job("theirs");
    let mut command = ares(&["logs", "1"]);
    command.env("ARES_SERVER", &ours.servers[0]);
    let ran = run(command);
    assert!(ran.out.is_empty() && ran.err.contains("belongs to cluster"), "{ran:?}");
}

#[test]
fn an_agent_refuses_another_clusters_directory() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    cluster.until_node(0, "READY");
    cluster.kill_agent("n1");
    let other = Cluster::start();
    let mut command = other.command(&["agent", "--allow-root-jobs", "--join-token", &other.token, "--dir"]);
    command.arg(cluster.path("n1"));
    run(command).refused(5, &["belongs to an agent of cluster", &cluster.id, &other.id, "another directory"]);
}

#[test]
fn an_agent_refuses_a_replicas_directory() {
    let cluster = Cluster::start();
    let agent = ["agent", "--allow-root-jobs", "--join-token", &cluster.token, "--dir"];
    let mut command = cluster.command(&agent);
    command.arg(cluster.path("r0"));
    run(command).refused(5, &["is the directory of a replica", "--dir"]);
    assert!(!cluster.path("r0").join("machine").exists());
}

/// A job ends while its agent is down, and another machine takes the name for good.
#[test]
fn a_node_whose_name_was_taken_can_rejoin_under_another_name() {
    let mut cluster = Cluster::start();
    let agent = |cluster: &Cluster, dir: &str, name: &str| {
        let mut command =
            cluster.command(&["agent", "--allow-root-jobs", "--join-token", &cluster.token, "--name", name]);
        command.arg("--dir").arg(cluster.path(dir));
        command
    };
    let command = agent(&cluster, "old", "m1");
    cluster.run_agent("old", command);
    let is_ready =
        |cluster: &Cluster, name: &str| cluster.nodes().iter().any(|node| node.name == name && node.state == "READY");
    cluster.until("the machine is ready", |cluster| is_ready(cluster, "m1"));
    let (job, proceed) = cluster.submit_gated(&["--lease-ttl", "10s", "--kill-grace", "2s"], "true");
    cluster.kill_agent("old");
    proceed();
    let command = agent(&cluster, "new", "m1");
    cluster.run_agent("new", command);
    cluster.until_state(&job, "SUCCEEDED");
    assert_eq!(cluster.json(&["show", &job])["attempt"], 2, "the first end was never told");

    let command = agent(&cluster, "old", "m1-old");
    cluster.run_agent("old", command);
    cluster.until("it is back", |cluster| is_ready(cluster, "m1-old") && is_ready(cluster, "m1"));
    assert_eq!(std::fs::read_to_string(cluster.path("old").join("name")).unwrap_or_default(), "m1-old");
}
