//! What a step inherits from srun beyond its variables, so that its tasks start alike on every node.

use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

use client::job_sources::slurm_site::SiteSettings;
use job_runtime::node_defaults::NodeDefaults;
use job_runtime::steps::task_setup::{LIMITS, OVERRIDE_PREFIX, TMPDIR, UNSET};
use proto::v1;

use super::tasks::{Step, travels};
use crate::error::SlurmError;
use crate::options::getopt::Line;
use crate::options::values::propagated_limits;

/// Lists the variables that the site's job defaults added. An srun outside the job lacks them, but has not unset them.
const SITE_VARIABLES: &str = "ARES_SITE_VARIABLES";

/// The entry `SITE_VARIABLES` for a job, if it has more variables than were submitted.
pub fn site_variables(job: &v1::Job, submitted: &v1::JobSpec) -> Option<(String, String)> {
    let (stored, submitted) = (job.spec.as_ref()?.body.as_ref()?, submitted.body.as_ref()?);
    let added: Vec<&str> =
        stored.env.keys().map(String::as_str).filter(|name| !submitted.env.contains_key(*name)).collect();
    (!added.is_empty()).then(|| (SITE_VARIABLES.to_owned(), added.join(",")))
}

/// Completes a step that can have tasks on other nodes. `own_node`: where srun runs, if inside the job.
pub fn inherit(step: &mut Step, line: &Line, job: &v1::Job, own_node: Option<&str>) -> Result<(), SlurmError> {
    let body = job.spec.as_ref().and_then(|spec| spec.body.clone()).unwrap_or_default();
    // A login node's limits and TMPDIR are not meant for jobs.
    if let Some(names) = line.value("propagate").or(own_node.map(|_| "ALL")) {
        step.remote_setup.push((LIMITS, propagated_limits(names)?));
    }
    step.remote_setup.extend(own_node.and(step.env.get("TMPDIR")).map(|dir| (TMPDIR, dir.clone())));

    // `--jobid` from elsewhere joins a job whose variables its caller never had.
    if own_node.is_some() || !line.has("jobid") {
        let site = SiteSettings::load()?;
        let added = step.env.get(SITE_VARIABLES).map_or("", String::as_str);
        let is_from_site = |name: &str| site.env.contains_key(name) || added.split(',').any(|it| it == name);
        let is_from_job = |name: &str| match name.starts_with("SLURM") {
            true => own_node.is_none() || step.names_job,
            false => own_node.is_none() && is_from_site(name),
        };
        let is_unset = |name: &&str| travels(name) && !step.env.contains_key(*name) && !is_from_job(name);
        let initial = body.env.keys().chain(NodeDefaults::current().env.keys());
        let unset: Vec<&str> = initial.map(String::as_str).filter(is_unset).collect();
        step.remote_setup.push((UNSET, unset.join(",")));
    }

    let own_rank = job.parts.iter().position(|part| Some(part.node.as_str()) == own_node);
    let address = job.parts.get(own_rank.unwrap_or(0)).and_then(|part| source_address(&part.address));
    step.env.extend(address.map(|address| ("SLURM_SRUN_COMM_HOST".to_owned(), address.to_string())));
    let script = body.attached.as_ref().map_or("", |attached| attached.script.as_str());
    // The user's value may equal the one that Ares set, which describes only this node.
    let is_users = |rank: &String| {
        rank.parse().ok() != own_rank
            || body.env.get(&format!("{OVERRIDE_PREFIX}NODE_RANK")) == Some(rank)
            || assigns(script, "NODE_RANK", rank)
    };
    step.keeps_node_rank = step.env.get("NODE_RANK").is_some_and(is_users);
    // A script may choose the very address that Ares did, and then start one step on each node.
    if !script.contains("MASTER_ADDR=") {
        move_rendezvous(step, job);
    }
    Ok(())
}

/// Whether a command of the script starts by assigning this literal value to the variable.
fn assigns(script: &str, name: &str, value: &str) -> bool {
    let assignment = format!("{name}={value}");
    let commands = script.lines().filter(|line| !line.trim_start().starts_with('#')).flat_map(|line| line.split(';'));
    let mut assignments = commands
        .flat_map(|command| command.split_whitespace().take_while(|word| *word == "export" || word.contains('=')));
    assignments.any(|word| word.replace(['"', '\''], "") == assignment)
}

/// This host's address on the route to an agent. Connecting a UDP socket sends nothing.
fn source_address(agent: &str) -> Option<IpAddr> {
    let agent = agent.to_socket_addrs().ok()?.next()?;
    let socket = UdpSocket::bind(if agent.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(agent).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Points the default rendezvous address at the step's first node.
fn move_rendezvous(step: &mut Step, job: &v1::Job) {
    let host = |part: &v1::PlacedPart| part.address.rsplit_once(':').map(|(host, _)| host.to_owned());
    let first =
        step.parts.first().and_then(|first| job.parts.iter().skip(1).find(|part| part.node == first.place.name));
    let (Some(old), Some(new)) = (job.parts.first().and_then(host), first.and_then(host)) else { return };
    if step.env.get("MASTER_ADDR").is_none_or(|address| address == old.trim_matches(['[', ']'])) {
        step.env.insert("MASTER_ADDR".to_owned(), new.trim_matches(['[', ']']).to_owned());
    }
    if let Some(address) = step.env.get_mut("JAX_COORDINATOR_ADDRESS")
        && let Some(port) = address.strip_prefix(&format!("{old}:"))
    {
        *address = format!("{new}:{port}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_literal_assignment_in_a_script_counts_as_setting_a_variable() {
        for (script, expected) in [
            ("export A=1 NODE_RANK=0; srun x", true),
            ("  NODE_RANK='0' srun x", true),
            ("# NODE_RANK=0\nsrun echo NODE_RANK=0", false),
            ("export PET_NODE_RANK=0 NODE_RANK=$SLURM_NODEID", false),
        ] {
            assert_eq!(assigns(script, "NODE_RANK", "0"), expected, "{script}");
        }
    }
}
