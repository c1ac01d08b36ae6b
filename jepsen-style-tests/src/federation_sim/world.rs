//! One run: the clusters' leaders and machines take their turns, and messages pass between them.

use std::fmt;

use raft_node::leader::liveness::loan_expiry::{LoanChallenge, answers_behind_quorum_check};
use raft_node::leader::timer;
use scheduling::plan::{Limits, plan};
use scheduling::spillover::{self, CandidatePartner, Estimate, GpuSupply};
use statemachine::command::{SubmitJob, default_retry};
use statemachine::federation::Federate;
use statemachine::federation::loans::{Ledger, Lend, Statement};
use statemachine::record::{Array, FederationPolicy, Hosting, PairKey, Partner, PartnerEndpoints};
use statemachine::spec::{Body, JobOptions, JobSpec, Shape};
use statemachine::{Command, Outcome};

use super::audit::Audit;
use super::cluster::{Site, id_of, name_of};
use super::{Setup, Story};
use crate::sim::model::upgrade::Upgrade;
use crate::sim::random::Rng;

pub const TICK_MS: u64 = 250;
/// The duration of faults and submissions. All jobs must end within `LIVENESS_MS` after that.
pub const BUSY_MS: u64 = 300_000;
const LIVENESS_MS: u64 = 1_800_000;
/// How long after its last statement a partner remains eligible for loans.
const SETTLED_MS: u64 = 15_000;

#[derive(Clone, Debug)]
pub enum Word {
    Ledger(Ledger, Option<LoanChallenge>),
    Statement(Statement, LoanChallenge),
}

#[derive(Clone, Debug)]
pub struct Message {
    pub from: usize,
    pub to: usize,
    /// The term of the home cluster's leader.
    pub term: u64,
    pub word: Word,
}

pub struct World {
    pub setup: Setup,
    pub rng: Rng,
    pub now_ms: u64,
    pub sites: Vec<Site>,
    /// Until when messages from one cluster to another are lost, and until when they take long.
    pub cut_until_ms: Vec<Vec<u64>>,
    pub slow_until_ms: u64,
    /// Messages in flight, with their arrival times.
    pub flying: Vec<(u64, Message)>,
    /// Offers that wait for room at the partner, with the earliest time of their arrival.
    pub lingering: Vec<(u64, Message)>,
    /// Sent messages that could do harm if replayed.
    pub sent: Vec<Message>,
    pub audit: Audit,
    loud: bool,
}

impl World {
    pub fn new(setup: Setup, loud: bool) -> Self {
        let clusters = setup.clusters;
        let nodes = |at: usize| if setup.story == Story::Herd && at + 1 == clusters { 12 } else { 3 };
        // Each cluster has its own operator, so partners are often at different levels.
        let mut rng = Rng::new(setup.seed, 30);
        let mut upgrade = || if rng.chance(300) { Upgrade::draw(&mut rng, BUSY_MS) } else { Upgrade::NONE };
        Self {
            setup,
            rng: Rng::new(setup.seed, 2),
            now_ms: 0,
            sites: (0..clusters).map(|at| Site::new(at, clusters, nodes(at), upgrade())).collect(),
            cut_until_ms: vec![vec![0; clusters]; clusters],
            slow_until_ms: 0,
            flying: Vec::new(),
            lingering: Vec::new(),
            sent: Vec::new(),
            audit: Audit::default(),
            loud,
        }
    }

    pub fn say(&self, what: fmt::Arguments<'_>) {
        if self.loud {
            println!("{:8.2} {what}", self.now_ms as f64 / 1e3);
        }
    }

    pub fn run(&mut self) {
        self.found();
        while self.audit.failure.is_none() && !self.is_over() {
            self.now_ms += TICK_MS;
            self.audit.now_ms = self.now_ms;
            (0..self.sites.len()).for_each(|at| self.run_processes(at));
            self.strike();
            let now_ms = self.now_ms;
            let arrived: Vec<_> = self.flying.extract_if(.., |(at_ms, _)| *at_ms <= now_ms).collect();
            arrived.into_iter().for_each(|(_, message)| self.deliver(message));
            (0..self.sites.len()).for_each(|at| self.lead(at));
        }
        let broken = self.sites.iter().find_map(|site| site.state.check().err());
        broken.into_iter().for_each(|broken| self.audit.violate(broken.invariant, broken.detail));
    }

    fn is_over(&mut self) -> bool {
        if self.now_ms < BUSY_MS || !self.now_ms.is_multiple_of(5_000) {
            return false;
        }
        let living = self.sites.iter().filter(|site| !site.is_dead);
        let mut jobs =
            living.flat_map(|site| site.state.jobs.iter().map(move |(id, job)| (&site.name, id, &job.value)));
        let Some((name, id, job)) = jobs.find(|(.., job)| job.ended.is_none()) else { return true };
        if self.now_ms > BUSY_MS + LIVENESS_MS {
            let detail = format!("job {id} of {name} does not end: {job:?}");
            self.audit.violate("can_end", detail);
        }
        false
    }

    fn found(&mut self) {
        let last = self.sites.len() - 1;
        for at in 0..=last {
            self.commit(at, Federate::Set { name: Some(name_of(at)), region: None }.into());
        }
        for (one, other) in (0..last).flat_map(|one| (one + 1..=last).map(move |other| (one, other))) {
            let is_later = self.setup.story == Story::LateJoin && (one, other) == (0, last);
            if !is_later && (self.setup.story != Story::Herd || other == last) {
                self.join(one, other);
                self.host(one, other);
                self.host(other, one);
            }
        }
    }

    pub fn join(&mut self, one: usize, other: usize) {
        for (at, partner) in [(one, other), (other, one)] {
            let place = PartnerEndpoints { addresses: vec![name_of(partner)], ca: String::new() };
            let record = Partner::new(id_of(partner), PairKey([0; 16]), Vec::new(), place);
            self.commit(at, Federate::Join { name: name_of(partner), partner: record }.into());
        }
    }

    pub fn host(&mut self, at: usize, home: usize) {
        let hosting = Some(Hosting { account: format!("guest{home}"), tenant: "guests".into() });
        self.commit(at, Federate::Host { name: name_of(home), hosting }.into());
    }

    pub fn submit(&mut self, at: usize, policy: Option<FederationPolicy>, tasks: u32, lease_ttl_ms: u64) {
        let array = (tasks > 1).then(|| Array { ranges: vec![(0, tasks - 1)], throttle: tasks % 3 });
        let terms = JobOptions { abroad: policy.map(Box::new), array, ..JobOptions::default() };
        let shape = Shape {
            nodes: 1,
            ranks_per_node: 1,
            gpus_per_rank: 1,
            gpu_types: [].into(),
            mix_types: false,
            cores_per_rank: 0,
            mem_mib_per_rank: 0,
            min_bandwidth_mbps: 0,
            host: Default::default(),
            topology: None,
            node_selector: None,
        };
        let spec = JobSpec {
            name: "train".into(),
            priority: 0,
            shape,
            limit_ms: 0,
            lease_ttl_ms,
            kill_grace_ms: 1_000,
            retry: default_retry(),
            labels: Default::default(),
            terms: Some(Box::new(terms)),
        };
        let body = Body { argv: vec!["train".into()], ..Body::default() };
        let (tenant, queue, gpu_types, priority_class) =
            ("default".into(), "default".into(), Vec::new(), String::new());
        let submit = SubmitJob {
            tenant,
            queue,
            gpu_types,
            spec,
            body,
            hold: false,
            priority_class,
            request_digest: None,
            job_defaults: Vec::new(),
        };
        self.commit(at, Command::SubmitJob(Box::new(submit)));
    }

    pub fn commit(&mut self, at: usize, body: Command) -> Outcome {
        if !matches!(body, Command::Tick | Command::Plan(_) | Command::Report(_)) {
            self.say(format_args!("c{at} commits {body:?}"));
        }
        let before = self.sites[at].state.clone();
        let outcome = self.sites[at].commit(self.now_ms, body);
        self.judge_results(at, &before);
        outcome
    }

    fn lead(&mut self, at: usize) {
        let (now_ms, tick) = (self.now_ms, self.now_ms / TICK_MS + at as u64);
        if tick.is_multiple_of(4) {
            (0..self.sites.len()).for_each(|to| self.send_ledgers(at, to));
        }
        if !self.sites[at].leads(now_ms) {
            return;
        }
        for nth in 0..self.sites[at].nodes.len() {
            if (tick + 3 * nth as u64).is_multiple_of(8) && self.sites[at].nodes[nth].cut_until_ms <= now_ms {
                self.beat(at, nth);
            }
        }
        if !tick.is_multiple_of(2) {
            return;
        }
        let Site { state, leader, .. } = &mut self.sites[at];
        let (own_ms, cluster_ms) = (leader.own_ms(now_ms), leader.cluster_ms(now_ms));
        let mut due = timer::due(state, &mut leader.lease_tracker, 0, own_ms, cluster_ms);
        due.extend(leader.lender.due(state, own_ms).into_iter().map(Command::from));
        for command in due {
            if let Command::Federate(change) = &command {
                let is_lapse = matches!(**change, Federate::Lapse(_));
                self.audit.count(if is_lapse { "a guest lapsed" } else { "a loan ended by its time bound" }, 1);
            }
            self.commit(at, command);
        }
        let Site { state, leader, cache, .. } = &mut self.sites[at];
        if !state.index.queue.is_empty() && state.leases.len() < state.nodes.len() {
            let made = plan(state, cache, &Limits::for_leader(), &leader.lease_tracker.unusable(state, own_ms));
            made.commands().into_iter().for_each(|plan| drop(self.commit(at, Command::Plan(plan))));
        }
        if tick.is_multiple_of(8) && !self.sites[at].state.index.leavers.is_empty() {
            self.lend(at);
        }
    }

    /// Partners are asked for their free GPUs, which others may have taken by the time of the offer.
    fn lend(&mut self, at: usize) {
        let now_ms = self.now_ms;
        let is_settled = |to: &usize| self.sites[at].leader.settled_ms[*to].is_some_and(|ms| now_ms < ms + SETTLED_MS);
        let takes =
            |to: &usize| self.sites[*to].state.partners.get(&name_of(at)).is_some_and(|it| it.hosting.is_some());
        let prospect = |to: usize| {
            let state = &self.sites[to].state;
            let free = state.nodes.len().saturating_sub(state.leases.len()) as u64;
            CandidatePartner {
                name: name_of(to),
                gpus: vec![GpuSupply { free, ..GpuSupply::default() }],
                ..CandidatePartner::default()
            }
        };
        let partners: Vec<CandidatePartner> =
            (0..self.sites.len()).filter(is_settled).filter(takes).map(prospect).collect();
        let Site { state, leader, cache, .. } = &mut self.sites[at];
        let has_room = partners.iter().any(|partner| partner.free_gpus(&[]) > 0) && spillover::needs_forecast(state);
        let (state, silent_nodes) =
            (leader.present(state, now_ms), leader.lease_tracker.silent_nodes(state, leader.own_ms(now_ms)));
        let outlook = has_room.then(|| spillover::outlook(&state, cache, &silent_nodes));
        for party in spillover::spillover_groups(&state, outlook.as_ref(), |_| false) {
            let estimate = |partner: &CandidatePartner| {
                let free_gpus = partner.free_gpus(&[]);
                Estimate { start_ms: (free_gpus > 0).then_some(0), free_gpus }
            };
            let answers: Vec<_> =
                party.partners_to_query(&partners, self.rng.draw()).into_iter().map(|it| (it, estimate(it))).collect();
            let Some(choice) = party.choose(&partners, &answers) else { continue };
            let lend = |job: &_| Lend { job: *job, partner: choice.partner.clone(), within_ms: choice.within_ms };
            self.commit(at, Federate::Lend(party.jobs.iter().take(choice.jobs).map(lend).collect()).into());
        }
    }

    /// As `api::federation::settling` does it. A deposed leader finds out at its quorum check.
    fn send_ledgers(&mut self, from: usize, to: usize) {
        let (site, now_ms) = (&self.sites[from], self.now_ms);
        let deposed = site.deposed.iter().filter(|(.., until_ms)| now_ms < *until_ms && !answers_behind_quorum_check());
        let leader = site.leads(now_ms).then_some((&site.leader, &site.state));
        let mut messages = Vec::new();
        for (leader, state) in deposed.map(|(leader, state, _)| (leader, state)).chain(leader) {
            let Some(ledger) = leader.present(state, now_ms).ledger(&name_of(to)) else { continue };
            let answers = leader.lender.question(id_of(to)).filter(|_| leader.lender.may_answer(&ledger));
            messages.push(Message { from, to, term: leader.term, word: Word::Ledger(ledger, answers) });
        }
        messages.into_iter().for_each(|message| self.send(message));
    }

    fn send(&mut self, message: Message) {
        let (home, is_telling) = match &message.word {
            Word::Ledger(ledger, answers) => {
                let has_bound = answers.is_some() && !self.sites[message.to].state.index.bound.is_empty();
                (message.from, !ledger.offers.is_empty() || has_bound && self.rng.chance(100))
            }
            Word::Statement(it, _) => (message.to, it.holdings.is_some() || it.news.iter().any(|it| it.end.is_some())),
        };
        self.sent.extend(is_telling.then(|| message.clone()));
        // A deposed leader is on the other side of the cut.
        let is_deposed = self.sites[home].deposed.as_ref().is_some_and(|(leader, ..)| leader.term == message.term);
        if self.now_ms < self.cut_until_ms[message.from][message.to] && !is_deposed {
            return;
        }
        let way_ms = if self.now_ms < self.slow_until_ms { self.rng.range(0, 25_000) } else { 0 };
        if !self.overtake(&message) {
            self.flying.push((self.now_ms + way_ms, message));
        }
    }

    pub fn deliver(&mut self, Message { from, to, term, word }: Message) {
        let now_ms = self.now_ms;
        match word {
            Word::Statement(_, question)
                if let Some((leader, ..)) = self.sites[to].deposed.as_mut().filter(|it| it.0.term == term) =>
            {
                leader.lender.record_challenge(id_of(from), question, leader.own_ms(now_ms));
            }
            _ if !self.sites[to].leads(now_ms) => {}
            Word::Ledger(ledger, answers) => {
                self.fall_silent(from, to, &ledger);
                let word = self.answer(to, from, &ledger, answers);
                word.into_iter().for_each(|word| self.send(Message { from: to, to: from, term, word }));
            }
            Word::Statement(statement, question) => {
                let leader = &mut self.sites[to].leader;
                leader.lender.record_challenge(id_of(from), question, leader.own_ms(now_ms));
                leader.settled_ms[from] = Some(now_ms);
                self.learn(to, name_of(from), statement);
            }
        }
    }

    fn answer(&mut self, at: usize, home: usize, ledger: &Ledger, answers: Option<LoanChallenge>) -> Option<Word> {
        let (name, now_ms) = (name_of(home), self.now_ms);
        let Site { state, leader, cache, .. } = &mut self.sites[at];
        let own_ms = leader.own_ms(now_ms);
        if let Some(mut intake) = state.intake(&name, ledger) {
            spillover::admit(
                &leader.present(state, now_ms),
                cache,
                &leader.lease_tracker.silent_nodes(state, own_ms),
                &name,
                &mut intake,
            );
            self.audit.count("an offer was declined", intake.offers.iter().filter(|it| it.declined.is_some()).count());
            self.commit(at, Federate::TakeIn { name: name.clone(), intake }.into());
        }
        let Site { state, leader, .. } = &mut self.sites[at];
        let statement = leader.present(state, now_ms).statement(&name, ledger)?;
        let asks = LoanChallenge { leader: (state.meta.federation.generation, leader.term), at_ms: own_ms };
        if let Some(answer) = answers.filter(|answer| answer.leader == asks.leader) {
            leader.lease_tracker.rights.grant(state, id_of(home), ledger, answer.at_ms, own_ms);
        }
        Some(Word::Statement(statement, asks))
    }

    fn learn(&mut self, at: usize, name: String, statement: Statement) {
        let Some(statement) = self.sites[at].state.learned(&name, statement) else { return };
        let back = statement.news.iter().filter_map(|news| news.end.as_ref()).filter(|end| end.outcome.is_none());
        self.audit.count("a job came back", back.count());
        self.audit
            .count("a loan was taken up after a restore", statement.holdings.as_ref().map_or(0, |it| it.guests.len()));
        self.commit(at, Federate::Learn { name, statement }.into());
    }
}
