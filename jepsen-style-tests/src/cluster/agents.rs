//! The agents of a cluster, their shims, and the power of their machines.

use gpu_agent::agent::data_dir::fence::{self, FenceState};
use gpu_agent::clock::boot_ms;
use proto::v1;
use rustix::process::{Pid, Signal, kill_process};

use super::disk::Disk;
use super::process::Process;
use super::{Cluster, processes};
use crate::checkers::ledger::FenceLeft;

impl Cluster {
    /// Starts (or starts again) the agent of a node and waits until the node is ready.
    pub async fn agent(&mut self, name: &str, gpus: &str) {
        self.start_agent(name, gpus);
        self.until(&format!("node {name} is ready"), async |cluster| {
            cluster.node(name).await.is_some_and(|node| node.state == "READY")
        })
        .await;
    }

    pub fn start_agent(&mut self, name: &str, gpus: &str) {
        self.start_agent_with(name, gpus, &[]);
    }

    pub fn start_agent_with(&mut self, name: &str, gpus: &str, flags: &[&str]) {
        let dir = self.dir.path().join(name);
        let servers = self.addresses.join(",");
        let mut args = vec!["agent", "--dir", dir.to_str().expect("a plain path"), "--name", name, "-s", &servers];
        let listen = format!("{}:0", self.host(name));
        args.extend(["--allow-root-jobs", "--join-token", &self.join_token, "--listen", &listen]);
        args.extend(["--containers", "off"]);
        args.extend(flags);
        if !gpus.is_empty() {
            args.extend(["--gpus", gpus]);
        }
        let process = self.start_on(name, args, &[]);
        self.agents.insert(name.to_owned(), process);
    }

    /// Gives a node a disk of its own, before any agent starts: no job of another node may see it, or hold on to it.
    pub fn give_disk(&mut self, name: &str, mib: u64) -> Result<(), String> {
        let disk = Disk::make(&self.path().join(format!("{name}.image")), &self.path().join(name), mib)?;
        self.agent_disks.insert(name.to_owned(), disk);
        Ok(())
    }

    /// Cuts the power of a node with its own disk, losing its agent, shims, jobs and unsynced data. Returns the number
    /// of shims.
    pub fn cut_agent_power(&mut self, name: &str) -> Result<usize, String> {
        // Round to the 10 ms resolution of /proc/uptime, which the jobs read.
        let cut_ms = boot_ms() / 10 * 10;
        self.agent_disks.get(name).ok_or_else(|| format!("{name} has no disk of its own"))?.cut_power()?;
        let shims = self.kill_agent_and_shims(name);
        self.agent_disks[name].power_on()?;
        let fence = std::fs::read_to_string(fence::newest(&self.path().join(name))).unwrap_or_default();
        let content = fence.split_once('\n').and_then(|(_, json)| serde_json::from_str::<FenceState>(json).ok());
        let max_token = content.map_or(0, |content| content.max_token);
        self.fences_left.push(FenceLeft { node: name.to_owned(), cut_ms, max_token });
        Ok(shims)
    }

    pub async fn node(&self, name: &str) -> Option<v1::Node> {
        let nodes = self.client().list_nodes(v1::ListNodesRequest::default()).await.ok()?.nodes;
        nodes.into_iter().find(|node| node.name == name)
    }

    /// The leader's view of a node: the leader alone knows which nodes are silent.
    pub async fn node_as_the_leader_sees_it(&self, name: &str) -> Option<v1::Node> {
        let (leader, _) = self.leader().await?;
        let nodes = self.client_at(leader).list_nodes(v1::ListNodesRequest::default()).await.ok()?.nodes;
        nodes.into_iter().find(|node| node.name == name)
    }

    pub fn kill_agent(&mut self, name: &str) {
        self.agents.remove(name).expect("it runs").kill();
    }

    pub fn signal_agent(&self, name: &str, signal: Signal) {
        self.agents[name].signal(signal);
    }

    pub fn agent_process(&self, name: &str) -> &Process {
        &self.agents[name]
    }

    pub fn agent_log(&self, name: &str) -> String {
        std::fs::read_to_string(self.log(name)).unwrap_or_default()
    }

    /// Shims of the node's attempts: `ares shim DIR` with a directory below the agent's.
    pub fn shims(&self, name: &str) -> Vec<Pid> {
        let below = format!("{}/", self.dir.path().join(name).display());
        processes(|args| args.iter().any(|arg| arg == "shim") && args.iter().any(|arg| arg.starts_with(&below)))
    }

    /// Kills a node's agent and all its shims. Returns the number of shims.
    pub fn kill_agent_and_shims(&mut self, name: &str) -> usize {
        self.kill_agent(name);
        let shims = self.shims(name);
        for pid in &shims {
            let _ = kill_process(*pid, Signal::KILL);
        }
        shims.len()
    }
}
