//! The service `llm`, which belongs to ada.

use statemachine::command::*;
use statemachine::record::*;
use statemachine::*;

use super::{World, ended, one_gpu};

pub fn deployment(min_instances: u32, max_instances: u32) -> DeployService {
    let mut template = one_gpu();
    template.body.ready = "/health".into();
    let settings = ServiceSettings { min_instances, max_instances, ..ServiceSettings::default() };
    DeployService { name: "llm".into(), template, settings, starts_now: false }
}

/// A node whose agent can probe servers.
pub fn serving_node(name: &str, seed: u8, gpus: u8) -> RegisterNode {
    RegisterNode { version: "0.4.0".into(), ..super::new_node(name, seed, gpus) }
}

impl World {
    pub fn deploy(&mut self, deploy: DeployService) -> Option<Code> {
        Self::code(&self.run(Command::DeployService(deploy.into())))
    }

    pub fn llm(&self) -> &Service {
        self.state.service("llm").expect("it is deployed")
    }

    pub fn routed(&self) -> Vec<JobId> {
        self.state.endpoints(self.llm()).map(|endpoint| endpoint.job).collect()
    }

    pub fn probe_instance(&mut self, job: JobId, readiness: Readiness) {
        let serial = self.log.len().try_into().unwrap();
        self.report_instance(
            job,
            PartReport::Server(ServerReport { port: 8_000, serial, readiness, ip: String::new() }),
        );
    }

    pub fn exit_instance(&mut self, job: JobId, code: i32) {
        self.report_instance(job, ended(0, 1, code));
    }

    pub fn report_instance(&mut self, job: JobId, what: PartReport) {
        let (token, lease) = self.state.instance_lease(job).expect("it runs");
        let is_decided = lease.verdict.is_some();
        let refusal = self.report(lease.parts[0].node, token, what).err();
        // The exit of a cancelled attempt releases it, but does not change its verdict.
        assert!(refusal.as_ref().is_none_or(|it| is_decided && it.code == Code::AlreadyDecided), "{refusal:?}");
    }
}
