//! The job with which setup tests a node.

use std::process::Command;

use client::exit::Failure;
use gpu_agent::ipc::record::User;
use serde_json::Value;
use vocabulary::NodeState;

use super::process::{ares, capture, query};

const JOB: [&str; 7] =
    ["--name=setup-test", "--gpus=0", "--mem=128MiB", "--chdir=/", "--deadline=now+2m", "--", "true"];

/// Runs the job through the cluster. Only a replica's host can act for a user without a login.
pub fn submit(name: &str, user: &User) -> Result<(), Failure> {
    let nodes: Vec<Value> = query(ares(None).arg("nodes"))?;
    let node = nodes.into_iter().find(|node| node["name"] == name).unwrap_or_default();
    if node["state"] == NodeState::Out.name() {
        eprintln!("{name} takes no jobs: {}.", node["reason"].as_str().unwrap_or_default());
    }
    if node["state"] == NodeState::Out.name() || node["cores_free"] != node["cores"] {
        // The job might wait for days.
        return run_locally();
    }
    run(ares(Some(user)).arg("run").arg(format!("--nodelist={name}")))?;
    eprintln!("A test job ran on {name} as {}.", user.name);
    Ok(())
}

/// Runs the job in a temporary cluster: a node's certificate does not allow it to submit jobs.
pub fn run_locally() -> Result<(), Failure> {
    run(ares(None).arg("dev"))?;
    eprintln!("A test job ran on this machine, outside the cluster's queue.");
    Ok(())
}

fn run(command: &mut Command) -> Result<(), Failure> {
    capture(command.args(JOB))
        .map(drop)
        .map_err(|failure| failure.about("the test job failed").advise("run sudo ares doctor"))
}
