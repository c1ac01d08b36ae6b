//! What the owners and callers of services do: good and broken rollouts, rollbacks, removals, and bursts of requests.
//! Each happens both during the faults and after them.

use statemachine::command::{DeployService, SubmitJob};
use statemachine::record::ServiceSettings;
use statemachine::spec::JobOptions;
use statemachine::{Command, State};

use super::node::Script;
use super::servers::Server;
use super::services::ServiceEvent;
use super::site::USERS;
use super::submissions::draw_submission;
use super::users::UserAction;
use crate::sim::event::Event;
use crate::sim::features::Feature;
use crate::sim::random::Rng;
use crate::sim::setup::Setup;
use crate::sim::world::{CALM_AFTER_US, World};

/// With their owners.
const SERVICES: [(&str, &str); 3] = [("chat", USERS[1]), ("embed", USERS[1]), ("judge", USERS[2])];
/// How long owners and callers are active after the faults.
const ACTIVE_MS: u64 = 25_000;
/// The time from then to the final removal, in which instances become idle.
const QUIET_MS: u64 = 75_000;

impl World {
    pub fn draw_services(&mut self) {
        if !self.setup.has(Feature::Services) {
            return;
        }
        let rng = &mut Rng::new(self.setup.seed, 20);
        self.draw_servers(rng);
        let calm_ms = self.setup.safety_ms + CALM_AFTER_US / 1_000;
        let mut events = vec![(0, ServiceEvent::Tick(0))];
        for (name, owner) in SERVICES {
            let deploy = |rng: &mut Rng, is_broken| {
                let (template, settings) = (draw_template(rng, &self.setup, is_broken), draw_settings(rng));
                let starts_now = rng.chance(200);
                let deploy = DeployService { name: name.to_owned(), template, settings, starts_now };
                ServiceEvent::Send(owner, Command::DeployService(Box::new(deploy)))
            };
            for (from_ms, to_ms) in [(500, self.setup.busy_ms.max(500)), (calm_ms - ACTIVE_MS, calm_ms + ACTIVE_MS)] {
                events.push((from_ms, deploy(rng, false)));
                for _ in 0..rng.below(4) {
                    let event = match rng.below(9) {
                        0 => ServiceEvent::Send(owner, Command::RemoveService { name: name.to_owned() }),
                        7 | 8 => ServiceEvent::Send(owner, Command::RollbackService { name: name.to_owned() }),
                        nth => deploy(rng, nth % 2 == 0),
                    };
                    events.push((rng.range(from_ms, to_ms), event));
                }
                for _ in 0..rng.range(1, 4) {
                    let (at_ms, spread_ms) = (rng.range(from_ms, to_ms), rng.pick(&[1, 5_000, 30_000]));
                    for _ in 0..rng.pick(&[1, 8, 50]) {
                        let replica = rng.below(self.setup.replicas as u64) as usize;
                        let duration_us = rng.pick(&[1_000, 500_000, 3_000_000, 12_000_000]);
                        let request = ServiceEvent::Request { service: name, replica, duration_us };
                        events.push(((at_ms + rng.below(spread_ms)).min(to_ms), request));
                    }
                }
            }
        }
        for (at_ms, event) in events {
            self.queue.push(at_ms * 1_000, Event::Service(Box::new(event)));
        }
        self.services.proxies.resize_with(self.setup.replicas, Default::default);
        self.services.ends_us = Some((calm_ms + ACTIVE_MS + QUIET_MS) * 1_000);
    }

    /// The command may be lost or refused.
    pub(super) fn send_as_owner(&mut self, owner: &'static str, command: Command) {
        if let Command::DeployService(deploy) = &command
            && let Some(upload) = &deploy.template.body.upload
        {
            self.advance_upload(owner, upload.digest.clone());
        }
        self.wish_after(1, UserAction::As(owner, Box::new(command)));
    }

    /// Removes the services once their time is up, so that the run can end.
    pub(super) fn retire_services(&mut self, state: &State) {
        if self.services.ends_us.is_some_and(|us| us <= self.now) {
            self.services.ends_us.take_if(|_| state.services.is_empty());
            for (name, owner) in SERVICES {
                self.send_as_owner(owner, Command::RemoveService { name: name.to_owned() });
            }
        }
    }
}

fn draw_settings(rng: &mut Rng) -> ServiceSettings {
    let (min_instances, max_instances) = rng.pick(&[(0, 1), (0, 1), (0, 3), (1, 1), (1, 3), (2, 2)]);
    ServiceSettings {
        min_instances,
        max_instances,
        concurrency: rng.pick(&[1, 8]),
        idle_ms: rng.pick(&[1_000, 8_000]),
        keep_warm_ms: rng.pick(&[1_000, 15_000, 3_600_000, 3_600_000]),
        allowed_tenant: String::new(),
        recreate: rng.chance(150),
    }
}

/// Any job of the seed's features, without the options that a service refuses.
fn draw_template(rng: &mut Rng, setup: &Setup, is_broken: bool) -> SubmitJob {
    let n = setup.jobs + rng.below(1_000) as usize;
    let (mut job, _) = draw_submission(rng, setup, n);
    super::options::add(setup, &mut job, n, 0);
    job.hold = false;
    job.body.inputs.clear();
    if let Some(options) = &mut job.spec.terms {
        (options.array, options.after, options.begin_wall_ms, options.deadline_wall_ms) = Default::default();
        // It would end long before the service.
        options.reservation.clear();
    }
    job.spec.terms.take_if(|options| **options == JobOptions::default());
    job.spec.kill_grace_ms = job.spec.kill_grace_ms.min(2_000);
    job.spec.lease_ttl_ms = rng.pick(&[job.spec.lease_ttl_ms, 900_000]);
    job.spec.limit_ms = rng.pick(&[0, 0, 0, 40_000, job.spec.limit_ms]);

    let Script { on_term, forks, runs_once, is_idle, .. } = Script::parse(&job.body.argv).unwrap_or_default();
    let mut script = Script { run_ms: Script::ENDLESS_MS, on_term, forks, runs_once, is_idle, ..Script::default() };
    let mut server = Server::draw(rng);
    if is_broken {
        server.load_ms = Script::ENDLESS_MS;
        match rng.below(4) {
            0 => script.is_truncated = true,
            1 | 2 => (script.run_ms, script.code) = (rng.range(1, 4_000), rng.pick(&[0, 1, 139])),
            _ => {}
        }
    }
    server.install(&mut job, script);
    job
}
