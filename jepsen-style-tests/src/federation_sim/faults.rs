//! User actions, operator actions and faults.

use statemachine::federation::Federate;
use statemachine::federation::loans::Ledger;
use statemachine::record::FederationPolicy;
use statemachine::{Command, JobId};

use super::Story;
use super::cluster::{Site, id_of, name_of};
use super::world::{BUSY_MS, Message, TICK_MS, Word, World};

/// In [`Story::LateJoin`] the first cluster is copied, then the last one joins it, then it is restored.
const COPY_MS: u64 = 40_000;
const JOIN_MS: u64 = 45_000;
const RESTORE_MS: u64 = 110_000;

impl World {
    /// How long a process runs, and its exit code.
    pub fn course(&mut self) -> (u64, i32) {
        match self.setup.story {
            Story::Herd => (self.rng.range(60_000, 200_000), 0),
            _ if self.now_ms < BUSY_MS && self.rng.chance(300) => (self.rng.range(40_000, 150_000), 0),
            _ => (self.rng.range(1_000, 15_000), i32::from(self.rng.chance(450))),
        }
    }

    /// True about once per `seconds`.
    fn every(&mut self, seconds: u64) -> bool {
        self.rng.below(seconds * 1_000 / TICK_MS) == 0
    }

    fn any_site(&mut self) -> usize {
        self.rng.below(self.sites.len() as u64) as usize
    }

    pub fn strike(&mut self) {
        if self.setup.story == Story::Herd {
            if self.now_ms == 10_000 {
                (0..self.sites.len() - 1).for_each(|at| self.submit(at, Some(FederationPolicy::default()), 9, 60_000));
            }
            return;
        }
        self.end_lingering();
        if self.now_ms.is_multiple_of(2_000) {
            (0..self.sites.len()).for_each(|at| self.confirm_restore(at));
        }
        if self.now_ms.is_multiple_of(20_000) {
            (0..self.sites.len()).for_each(|at| self.clean_up(at));
        }
        if self.now_ms < 5_000 || self.now_ms >= BUSY_MS {
            return;
        }
        let at = self.any_site();
        if self.sites[at].leads(self.now_ms) {
            self.use_it(at);
            self.cut(at);
            self.tell_story(at);
        }
        if self.every(2) {
            self.repeat(1, None);
        }
    }

    fn use_it(&mut self, at: usize) {
        let submits = self.setup.story != Story::LateJoin || at == 0;
        let is_early = self.now_ms < 40_000;
        if submits && self.every(if is_early { 1 } else { 12 }) {
            let other = name_of((at + self.rng.range(1, 2) as usize) % 3);
            let clusters = self.rng.chance(400).then_some(other).into_iter().collect();
            let policy = FederationPolicy {
                clusters,
                return_after_ms: self.rng.pick(&[0, 0, 30_000]),
                ..FederationPolicy::default()
            };
            let (tasks, lease_ms) = (self.rng.pick(&[1, 1, 1, 1, 1, 4, 5]), self.rng.pick(&[10_000, 30_000]));
            let policy = self.rng.chance(900).then_some(policy);
            self.submit(at, policy, tasks, lease_ms);
        }
        let state = &self.sites[at].state;
        let is_open = state.jobs.iter().any(|(_, job)| job.value.holds.partners && job.value.ended.is_none());
        if self.every(if is_open { 1 } else { 8 }) {
            let jobs = self.live_jobs(at);
            let Some(job) = jobs.get(self.rng.below(jobs.len() as u64) as usize).copied() else { return };
            let wishes =
                [Command::Cancel { job }, Command::Cancel { job }, Command::Requeue { job }, Command::Hold { job }];
            let wish = wishes[self.rng.below(4) as usize].clone();
            self.commit(at, wish);
        }
    }

    fn is_stormy(&self) -> bool {
        self.setup.story != Story::Herd && self.now_ms < BUSY_MS
    }

    /// Sometimes delays an offer while a user recalls its job or home is restored. Returns whether it did.
    pub fn overtake(&mut self, message: &Message) -> bool {
        let Word::Ledger(Ledger { offers, .. }, _) = &message.word else { return false };
        let may = self.is_stormy() && self.sites[message.from].leads(self.now_ms);
        let Some(offer) = offers.first().filter(|_| may && self.rng.chance(100)) else { return false };
        if matches!(self.setup.story, Story::Restores | Story::Death) && self.rng.chance(400) {
            self.restore(message.from);
        } else {
            self.commit(message.from, Command::Requeue { job: offer.origin.job });
        }
        let least_ms = self.rng.pick(&[1_500, 6_000, 40_000]);
        self.lingering.push((self.now_ms + least_ms, message.clone()));
        true
    }

    /// Delivers a delayed offer once the partner could start it, then cuts the link for a while.
    fn end_lingering(&mut self) {
        let (now_ms, sites) = (self.now_ms, &self.sites);
        let has_room = |site: &Site| site.leads(now_ms) && site.state.leases.len() < site.state.nodes.len();
        let is_due = |(at_ms, message): &mut (u64, Message)| *at_ms <= now_ms && has_room(&sites[message.to]);
        let Some((_, message)) = self.lingering.extract_if(.., is_due).next() else { return };
        self.silence(message.from, message.to);
        self.audit.count("an offer came late", 1);
        self.deliver(message);
    }

    /// Sometimes cuts the link right after an offer, so that no later ledger corrects it.
    pub fn fall_silent(&mut self, from: usize, to: usize, ledger: &Ledger) {
        if self.is_stormy() && !ledger.offers.is_empty() && self.rng.chance(200) {
            self.silence(from, to);
        }
    }

    fn silence(&mut self, from: usize, to: usize) {
        self.cut_until_ms[from][to] = self.cut_until_ms[from][to].max(self.now_ms + 4_000);
    }

    fn live_jobs(&self, at: usize) -> Vec<JobId> {
        self.sites[at].state.jobs.iter().filter(|(_, job)| job.value.ended.is_none()).map(|(id, _)| *id).collect()
    }

    /// Whether `other` runs a matching job of this cluster that could also run at home.
    fn runs_there(&self, at: usize, other: usize, is_such: fn(&FederationPolicy) -> bool) -> bool {
        let running = self.sites[at].state.loans_to(id_of(other)).filter(|(.., loan)| loan.live.is_some());
        running
            .filter_map(|(_, job, _)| job.spec.federation_policy())
            .any(|policy| policy.clusters.is_empty() && is_such(policy))
    }

    fn cut(&mut self, at: usize) {
        let (now_ms, other) = (self.now_ms, self.any_site());
        if self.every(25) {
            let until_ms = now_ms + self.rng.pick(&[3_000, 10_000, 45_000]);
            self.cut_until_ms[at][other] = until_ms.max(self.cut_until_ms[at][other]);
            if self.rng.chance(600) {
                self.cut_until_ms[other][at] = until_ms;
            }
        }
        if self.every(90) {
            self.slow_until_ms = now_ms + 15_000;
        }
        if self.every(20) {
            let nth = self.rng.below(3) as usize;
            self.sites[at].nodes[nth].cut_until_ms = now_ms + self.rng.range(3_000, 40_000);
        }
        // A former leader could do harm where a time bound can bring a running guest back to home's nodes.
        let is_delicate = self.setup.story == Story::Cuts && self.runs_there(at, other, |it| it.return_after_ms > 0);
        if is_delicate && self.cut_until_ms[at][other] <= now_ms && self.every(6) {
            self.outlast_bound(at, other);
        }
        let is_deposed = self.sites[at].deposed.as_ref().is_some_and(|(.., until_ms)| now_ms < *until_ms);
        let calm_s = if is_delicate { 4 } else { 20 };
        if !is_deposed && self.every(if now_ms < self.sites[at].restless_until_ms { 2 } else { calm_s }) {
            self.say(format_args!("c{at} gets another leader"));
            let site = &mut self.sites[at];
            let former = site.elect(now_ms + self.rng.range(0, 2_000));
            site.deposed = None;
            // The former leader is cut off with the partners.
            if self.rng.chance(if is_delicate { 500 } else { 100 }) {
                site.deposed = Some((former, site.state.clone(), now_ms + 60_000));
                self.cut_until_ms[at].fill(now_ms + 60_000);
            }
        }
    }

    /// Partitions home from a partner for longer than a guest's time bound. Meanwhile the partner keeps changing
    /// leaders, or receives replays of home's last response. Neither may renew the guest's right to run.
    fn outlast_bound(&mut self, home: usize, partner: usize) {
        let until_ms = self.now_ms + 60_000;
        self.cut_until_ms[home][partner] = until_ms;
        self.cut_until_ms[partner][home] = until_ms.max(self.cut_until_ms[partner][home]);
        if self.rng.chance(500) {
            self.sites[partner].restless_until_ms = until_ms;
            return;
        }
        let is_answer =
            |it: &&Message| (it.from, it.to) == (home, partner) && matches!(it.word, Word::Ledger(_, Some(_)));
        let Some(last) = self.sent.iter().rfind(is_answer) else { return };
        self.flying.extend((self.now_ms..until_ms).step_by(8_000).map(|at_ms| (at_ms, last.clone())));
    }

    /// Replays old messages, to one cluster or to any.
    fn repeat(&mut self, times: usize, to: Option<usize>) {
        let old: Vec<usize> = (0..self.sent.len()).filter(|at| to.is_none_or(|to| self.sent[*at].to == to)).collect();
        for _ in 0..times.min(old.len()) {
            let back = self.rng.pick(&[8, 40, old.len()]).min(old.len());
            let message = self.sent[old[old.len() - 1 - self.rng.below(back as u64) as usize]].clone();
            self.flying.push((self.now_ms + self.rng.range(0, 3_000), message));
        }
    }

    fn tell_story(&mut self, at: usize) {
        let story = self.setup.story;
        match story {
            Story::Restores | Story::Death => {
                if self.every(if self.sites[at].copy.is_some() { 40 } else { 10 }) {
                    self.sites[at].copy = Some(self.sites[at].state.clone());
                }
                if self.every(40) {
                    self.restore(at);
                }
                let is_first = self.sites.iter().all(|site| !site.is_dead);
                if self.setup.story == Story::Death && is_first && self.every(90) {
                    self.say(format_args!("c{at} is gone for ever"));
                    (self.sites[at].is_dead, self.sites[at].deposed) = (true, None);
                    self.sites[at].nodes.clear();
                    self.audit.succeeded.retain(|_, there| *there != at);
                }
            }
            Story::WrongWord => {
                let other = (at + self.rng.range(1, 2) as usize) % 3;
                let is_delicate = self.runs_there(at, other, |_| true);
                if !self.every(if is_delicate { 2 } else { 40 }) {
                    return;
                }
                let lent = self.sites[at].state.loans_to(id_of(other)).map(|(id, ..)| (at, id));
                self.audit.doubtful.extend(lent);
                // Operators write off a cluster when it is silent.
                let silent_ms = self.now_ms + self.rng.pick(&[0, 30_000, 30_000]);
                self.cut_until_ms[at][other] = silent_ms.max(self.cut_until_ms[at][other]);
                self.write_off(at, other);
                // With room at home, the job starts while its guest lives.
                let running = self.sites[at].state.leases.iter().map(|(_, lease)| lease.value.task.job);
                for job in running.filter(|_| is_delicate).collect::<Vec<_>>() {
                    self.commit(at, Command::Hold { job });
                    self.commit(at, Command::Requeue { job });
                }
            }
            Story::LateJoin => self.join_late(),
            Story::Cuts | Story::Herd => {}
        }
    }

    fn join_late(&mut self) {
        let (now_ms, first) = (self.now_ms, &self.sites[0]);
        let is_joined = self.sites[2].state.partners.contains(&name_of(0));
        if !first.leads(now_ms) || !self.sites[2].leads(now_ms) || self.audit.restored.contains(&0) {
            return;
        }
        // The guarantee does not cover a partner that no other partner knows of.
        let is_known =
            self.sites[1].state.partners.get(&name_of(0)).is_some_and(|it| it.partners.contains(&name_of(2)));
        let hosts = self.sites[2].state.partners.get(&name_of(0)).is_some_and(|it| it.hosting.is_some());
        match first.copy {
            None if now_ms >= COPY_MS => self.sites[0].copy = Some(first.state.clone()),
            Some(_) if now_ms >= JOIN_MS && !is_joined => self.join(0, 2),
            Some(_) if is_known && !hosts => self.host(2, 0),
            Some(_) if is_known && now_ms >= RESTORE_MS => self.restore(0),
            _ => {}
        }
    }

    fn restore(&mut self, at: usize) {
        if !self.sites[at].restore(self.now_ms) {
            return;
        }
        self.say(format_args!("c{at} is restored"));
        self.audit.restored.insert(at);
        self.audit.succeeded.retain(|_, there| *there != at);
        let state = &self.sites[at].state;
        let has_ended = |id: &JobId| state.jobs.get(id).is_some_and(|job| job.value.ended.is_some());
        self.audit.results.retain(|(home, id), _| *home != at || has_ended(id));
        for node in &mut self.sites[at].nodes {
            node.cut_until_ms = self.now_ms + self.rng.pick(&[0, 0, 20_000]);
        }
        let other = self.any_site();
        self.cut_until_ms[at][other] = self.now_ms + self.rng.pick(&[0, 5_000, 20_000]);
        self.repeat(12, Some(at));
    }

    /// Plays the admin, who confirms once every node has reported.
    fn confirm_restore(&mut self, at: usize) {
        let site = &self.sites[at];
        if site.leads(self.now_ms) && site.state.is_restore_unconfirmed() && site.state.awaited_nodes().count() == 0 {
            self.commit(at, Command::ConfirmRestore);
        }
    }

    fn write_off(&mut self, at: usize, other: usize) {
        self.audit.count("a cluster was written off", 1);
        self.audit.succeeded.retain(|(home, _), there| (*home, *there) != (at, other));
        self.commit(at, Federate::WriteOff { name: name_of(other) }.into());
    }

    /// Plays an operator who checks periodically and makes no mistakes.
    fn clean_up(&mut self, at: usize) {
        if !self.sites[at].leads(self.now_ms) {
            return;
        }
        for other in 0..self.sites.len() {
            let (state, name) = (&self.sites[at].state, name_of(other));
            let is_unknown = state.meta.federation.asking.contains(&name) && !state.partners.contains(&name);
            let live = self.sites[other].state.jobs.iter().filter(|(_, job)| job.value.ended.is_none());
            let has_guests = live.filter_map(|(_, job)| job.value.origin()).any(|origin| origin.home == id_of(at));
            let is_partner = self.sites[other].state.partners.get(&name_of(at)).is_some_and(|it| !it.is_leaving);
            if is_unknown && (has_guests || is_partner) {
                // The other cluster's admin first ends its guests and leaves, so that it declines delayed offers.
                if is_partner && self.sites[other].leads(self.now_ms) {
                    self.write_off(other, at);
                    self.commit(other, Federate::Leave { name: name_of(at) }.into());
                }
            } else if is_unknown || self.sites[other].is_dead && state.has_dealings(&name) {
                self.write_off(at, other);
            }
        }
        let is_dead = |name: &String| self.sites.iter().any(|site| site.name == *name && site.is_dead);
        let state = &self.sites[at].state;
        let mut commands = Vec::new();
        for job in self.live_jobs(at) {
            let Some(record) = state.jobs.get(&job).map(|job| &job.value) else { continue };
            if record.spec.federation_policy().is_some_and(|policy| policy.clusters.iter().any(is_dead)) {
                commands.push(Command::Cancel { job });
            } else if record.holds.user || record.holds.launch {
                commands.push(Command::Release { job });
            }
        }
        commands.into_iter().for_each(|command| drop(self.commit(at, command)));
    }
}
