//! A model of each replica's proxy, and the loop of `raft_node::leader::services` around the real [`Controller`].

use std::collections::BTreeMap;

use gpu_agent::agent::core::readiness::ProbeOutcome;
use raft_node::leader::services::{Controller, Demand, DemandReport, Inputs, REPORT_INTERVAL};
use raft_node::leader::timer;
use statemachine::{Command, JobId, State, Token};

use super::leader::{Waiter, cmd_of};
use crate::sim::coverage::COLD_START;
use crate::sim::event::{Endpoint, Event};
use crate::sim::world::World;

const TICK_US: u64 = 500_000;
const TICKS_PER_AUDIT: u64 = 6;
const HOLD_TIMEOUT_US: u64 = 45_000_000;

#[derive(Debug)]
pub enum ServiceEvent {
    Tick(u64),
    /// An owner sends a command.
    Send(&'static str, Command),
    Request {
        service: &'static str,
        replica: usize,
        duration_us: u64,
    },
    Report {
        from: usize,
        to: usize,
        leadership: u64,
        report: DemandReport,
    },
}

#[derive(Default)]
pub struct Services {
    /// When all are removed; `None` after that, and without the feature.
    pub ends_us: Option<u64>,
    pub proxies: Vec<Proxy>,
    /// When each service last had a request, or an awaited deployment.
    pub used_us: BTreeMap<String, u64>,
    /// The routes from each log index on, so that lazy followers need not apply the log. A failed service has no entry.
    routes: BTreeMap<u64, BTreeMap<String, Vec<Backend>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backend {
    pub job: JobId,
    pub token: Token,
    agent: usize,
}

#[derive(Default)]
pub struct Proxy {
    /// The replica's, since a crash drops all requests.
    process_epoch: u64,
    pub requests: Vec<Request>,
    /// Since the last report.
    peaks: BTreeMap<String, u32>,
    next_report_us: u64,
}

#[derive(Debug)]
pub struct Request {
    pub service: &'static str,
    /// `None` while it is held.
    pub backend: Option<Backend>,
    duration_us: u64,
    /// When it arrived, or was routed.
    since_us: u64,
}

/// A leader's state for one term.
#[derive(Default)]
pub struct ServiceLeader {
    controller: Controller,
    demand: Demand,
    /// When each replica last reported, or was first expected to.
    reported_us: BTreeMap<usize, u64>,
}

impl World {
    pub fn service_event(&mut self, event: ServiceEvent) {
        match event {
            ServiceEvent::Tick(tick) => self.tick_services(tick),
            ServiceEvent::Send(owner, command) => self.send_as_owner(owner, command),
            ServiceEvent::Request { service, replica, duration_us } if self.replicas[replica].awake(self.now) => {
                self.end_requests(replica);
                let request = Request { service, backend: None, duration_us, since_us: self.now };
                self.services.proxies[replica].requests.push(request);
                self.route_requests(replica);
            }
            ServiceEvent::Report { from, to, leadership, report } if self.replicas[to].awake(self.now) => {
                let (clock, now) = (self.replicas[to].clock, self.now);
                let Some(leader) = self.leadership(to, leadership) else { return };
                let now_ms = leader.now_ms(&clock, now);
                leader.services.demand.record(from as u64, report, now_ms);
                leader.services.reported_us.insert(from, now);
            }
            ServiceEvent::Request { .. } | ServiceEvent::Report { .. } => {}
        }
    }

    fn tick_services(&mut self, tick: u64) {
        for at in 0..self.replicas.len() {
            self.end_requests(at);
            if self.replicas[at].awake(self.now) {
                self.route_requests(at);
                self.report_demand(at);
                self.run_controller(at);
            }
        }
        let leader = self.raft.leader.filter(|_| tick.is_multiple_of(TICKS_PER_AUDIT) && self.is_calm_at(self.now));
        if let Some(state) = leader.and_then(|at| self.present_state(at)) {
            self.audit_convergence(&state);
            self.retire_services(&state);
        }
        if self.services.ends_us.is_some() {
            self.after(TICK_US, Event::Service(Box::new(ServiceEvent::Tick(tick + 1))));
        }
    }

    /// Call it with the state after each new entry.
    pub fn record_routes(&mut self, state: &State) {
        let awaited = state.services.iter().filter(|(_, service)| service.starts_now);
        self.services.used_us.extend(awaited.map(|(name, _)| (name.clone(), self.now)));
        let usable = state.services.iter().filter(|(_, it)| !state.refuses_requests(it));
        let routes = usable.map(|(name, service)| {
            let backends = state.endpoints(service).filter_map(|it| {
                Some(Backend { job: it.job, token: it.token, agent: self.machine_of(state, it.node)? })
            });
            (name.clone(), backends.collect())
        });
        let (routes, index) = (routes.collect::<BTreeMap<String, Vec<Backend>>>(), state.meta.applied.index);
        // A restore reuses indexes.
        self.services.routes.split_off(&index);
        if self.services.routes.values().next_back() != Some(&routes) {
            self.services.routes.insert(index, routes);
        }
    }

    /// Drops the requests that are complete, have timed out, or have lost their proxy or server.
    pub fn end_requests(&mut self, at: usize) {
        let (proxy, process_epoch) = (&mut self.services.proxies[at], self.replicas[at].process_epoch);
        if proxy.process_epoch != process_epoch {
            *proxy = Proxy { process_epoch, next_report_us: proxy.next_report_us, ..Proxy::default() };
        }
        proxy.requests.retain(|request| match request.backend {
            Some(it) => self.now < request.since_us + request.duration_us && self.audit.runs(it.agent, it.token.0),
            None => self.now < request.since_us + HOLD_TIMEOUT_US,
        });
    }

    fn route_requests(&mut self, at: usize) {
        let Services { proxies, routes, used_us, .. } = &mut self.services;
        let (Proxy { requests, peaks, .. }, now) = (&mut proxies[at], self.now);
        let Some((_, routes)) = routes.range(..=self.replicas[at].applied).next_back() else { return };
        for request in requests.iter() {
            let count = requests.iter().filter(|other| other.service == request.service).count() as u32;
            let peak = peaks.entry(request.service.to_owned()).or_default();
            *peak = count.max(*peak);
            used_us.insert(request.service.to_owned(), now);
        }
        requests.retain(|request| request.backend.is_some() || routes.contains_key(request.service));
        let accepts = |backend: &Backend| {
            let node = &self.nodes[backend.agent];
            node.agent.is_some()
                && self.net.linked(Endpoint::Replica(at), Endpoint::Agent(backend.agent))
                && node.server_status(backend.token.0, now) != ProbeOutcome::Closed
        };
        let held: Vec<usize> = (0..requests.len()).filter(|nth| requests[*nth].backend.is_none()).collect();
        for nth in held {
            let load = |backend: &Backend| requests.iter().filter(|it| it.backend == Some(*backend)).count();
            if let Some(backend) = routes[requests[nth].service].iter().copied().filter(accepts).min_by_key(load) {
                requests[nth].backend = Some(backend);
                if std::mem::replace(&mut requests[nth].since_us, now) < now {
                    self.sometimes.hit(COLD_START);
                }
            }
        }
    }

    fn report_demand(&mut self, from: usize) {
        let (replica, proxy) = (&self.replicas[from], &mut self.services.proxies[from]);
        let leader = replica.leadership.as_ref().map(|_| from).or(replica.leader);
        let Some(to) = leader.filter(|_| proxy.next_report_us <= self.now) else { return };
        let requests = std::mem::take(&mut proxy.peaks);
        let mut report = DemandReport { applied_index: replica.applied, requests, ..Default::default() };
        for backend in proxy.requests.iter().filter_map(|request| request.backend) {
            *report.active.entry(backend.job).or_default() += 1;
        }
        let way_us = if to == from { 1 } else { self.net.way(&mut self.rng) };
        proxy.next_report_us = self.now + way_us.max(REPORT_INTERVAL.as_micros() as u64);
        let is_linked = self.net.linked(Endpoint::Replica(from), Endpoint::Replica(to));
        if let Some(leadership) = self.replicas[to].leadership.as_ref().map(|it| it.id)
            && (to == from || is_linked && !self.net.loses(&mut self.rng))
        {
            self.after(way_us, Event::Service(Box::new(ServiceEvent::Report { from, to, leadership, report })));
        }
    }

    /// Unlike the real loop, it does not await its last decisions, so `apply` must refuse the duplicates.
    fn run_controller(&mut self, at: usize) {
        let (state, clock, count) = (self.present_state(at), self.replicas[at].clock, self.replicas.len());
        let Some((state, leader)) = state.zip(self.replicas[at].leadership.as_deref_mut()) else { return };
        if state.services.is_empty() {
            leader.services = ServiceLeader::default();
            return;
        }
        let now_ms = leader.now_ms(&clock, self.now);
        let (silent, unusable) =
            (leader.lease_tracker.silent_nodes(&state, now_ms), leader.lease_tracker.unusable(&state, now_ms));
        let ServiceLeader { controller, demand, reported_us } = &mut leader.services;
        demand.expect(0..count as u64, now_ms);
        let ages_us: Vec<u64> = (0..count).map(|it| self.now - *reported_us.entry(it).or_insert(self.now)).collect();
        let (demand, limits) = (demand.clone(), leader.planner.limits());
        let inputs = Inputs { now_ms, demand: &demand, silent: &silent, unusable: &unusable, limits: &limits };
        let commands = controller.decide(&state, &inputs);
        self.audit_decisions(&state, &inputs, &commands, &ages_us);
        for command in commands {
            self.enter(at, cmd_of(timer::ACTOR, command), Waiter::Duty);
        }
    }
}
