//! What only a secure cluster has: roles, the keys of machines, and a CA. The state's rules for roles and keys and the order of a
//! rotation's steps are the real code. A key is a number here, and there is no TLS.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::{KeyHolder, KeyStage, RenewRequest};
use raft_node::api::security::key_rotation::{self, Step};
use statemachine::auth::rbac::ROOT;
use statemachine::command::{Code, Outcome, Reply, ShutOut};
use statemachine::record::Role;
use statemachine::{Cmd, Command, MachineKey, NodeId};

use super::node::Disk;
use super::users::UserAction;
use crate::sim::coverage::{KEY_REFUSED, NAME_FREED, NAME_KEPT, ROLE_GAINED, ROLE_LOST, ROTATED};
use crate::sim::event::{Endpoint, Event};
use crate::sim::faults::schedule::{Fault, Timed};
use crate::sim::setup::Setup;
use crate::sim::world::World;

/// The user whose role changes. She owns no jobs.
const OLGA: &str = "olga";
/// Her commands around each change.
const TRIES: usize = 4;
/// The interval between rotation steps.
const STEP_US: u64 = 300_000;
/// The delay before an operator attends to a machine that cannot rejoin.
const NOTICED_MS: u64 = 4_000;

/// The security state. Empty in an open cluster.
#[derive(Default)]
pub struct Secure {
    /// By machine.
    keys: Vec<MachineKey>,
    copies: BTreeMap<usize, (Disk, MachineKey)>,
    /// Per replica: its keys, and the previous CA if it is still trusted.
    cas: Vec<(KeyHolder, Option<String>)>,
    rotation: Option<Rotation>,
}

/// Derived from the log: Olga's role, each name's node and key, and the revocations.
#[derive(Clone, Default)]
pub struct Rights {
    role: Option<Role>,
    names: BTreeMap<String, (NodeId, MachineKey)>,
    freed: BTreeSet<String>,
    refused: BTreeSet<MachineKey>,
}

struct Rotation {
    replaces: String,
    made: Option<String>,
    deaths_permille: u64,
    deaths: u64,
}

impl Secure {
    pub fn new(setup: &Setup, faults: &[Timed]) -> Self {
        if !faults.iter().any(|timed| timed.fault.needs_secure_cluster()) {
            return Self::default();
        }
        let holder = |at: usize| KeyHolder {
            replica_id: at as u64,
            stage: KeyStage::Secure.into(),
            ca: "first".to_owned(),
            ..KeyHolder::default()
        };
        Self {
            keys: (0..setup.agents).map(|agent| key(agent, 0)).collect(),
            cas: (0..setup.replicas).map(|at| (holder(at), None)).collect(),
            ..Self::default()
        }
    }

    pub fn key_of(&self, agent: usize) -> MachineKey {
        self.keys.get(agent).copied().unwrap_or(MachineKey::NONE)
    }
}

fn key(agent: usize, serial: u64) -> MachineKey {
    let mut bytes = [1; 32];
    bytes[..8].copy_from_slice(&(agent as u64).to_be_bytes());
    bytes[8..16].copy_from_slice(&serial.to_be_bytes());
    MachineKey(bytes)
}

impl World {
    // ---------------------------------------------------------------------------------------------------- roles

    /// An admin gives Olga this role, while her commands on the jobs of another user are under way.
    pub(crate) fn give_role(&mut self, role: Role) {
        self.wish_after(10_000, UserAction::As(ROOT, Box::new(Command::SetPerson { name: OLGA.to_owned(), role })));
        let live: Vec<_> = self.audit.log.jobs.iter().filter(|(_, ended)| !**ended).map(|(job, _)| *job).collect();
        for _ in 0..TRIES.min(live.len()) {
            let (job, wait) = (self.rng.pick(&live), self.rng.tail(30_000));
            self.wish_after(wait, UserAction::As(OLGA, Box::new(Command::Requeue { job })));
        }
    }

    // ----------------------------------------------------------------------------------------- keys of machines

    fn is_at_hand(&self, agent: usize) -> bool {
        self.nodes[agent].up && self.nodes[agent].asleep_until <= self.now
    }

    /// The agent starts again with another key. Without its disk the machine was installed anew.
    pub(crate) fn lose_key(&mut self, agent: usize, with_disk: bool) -> bool {
        if !self.is_at_hand(agent) {
            return false;
        }
        if with_disk {
            self.boot_from(agent, Disk { fence_lost: true, ..Disk::default() });
        }
        self.kill_agent(agent);
        self.secure.keys[agent] = key(agent, self.fresh());
        self.after(1_000_000, Event::StartAgent { agent });
        true
    }

    fn boot_from(&mut self, agent: usize, disk: Disk) {
        self.cut_power(agent);
        (self.nodes[agent].disk, self.nodes[agent].up) = (disk, true);
    }

    /// What an operator does for a machine that is refused: frees its name, or invites it again.
    pub(crate) fn let_back_in(&mut self, agent: usize) {
        let (Some(leader), Some(own)) = (self.raft.leader, self.secure.keys.get(agent)) else { return };
        let (state, name) = (&self.replicas[leader].state, &self.nodes[agent].name);
        if state.removed_machines.contains(own) {
            self.lose_key(agent, false);
        } else if ![MachineKey::NONE, *own].contains(&state.key_of(name))
            && let Some(node) = state.index.node_by_name.get(name).copied()
        {
            self.wish_after(1, UserAction::As(ROOT, Box::new(Command::ShutOut(ShutOut::Node(node)))));
        }
    }

    pub(crate) fn copy_disk(&mut self, agent: usize, rekeyed: bool) -> bool {
        if self.secure.copies.contains_key(&agent) {
            return false;
        }
        self.secure.copies.insert(agent, (self.nodes[agent].disk.clone(), self.secure.key_of(agent)));
        if rekeyed {
            self.after(1, Event::Fault(Fault::LoseKey { agent, with_disk: false, for_ms: 500 }));
        }
        true
    }

    pub(crate) fn put_disk_back(&mut self, agent: usize) {
        let Some((disk, key)) = self.secure.copies.remove(&agent) else { return };
        if self.is_at_hand(agent) && self.healed_at.is_none() {
            self.boot_from(agent, disk);
            self.secure.keys[agent] = key;
            self.after(1_000_000, Event::StartAgent { agent });
            self.after(NOTICED_MS * 1_000, Event::FaultOver(Fault::LoseKey { agent, with_disk: false, for_ms: 0 }));
        }
    }

    // ------------------------------------------------------------------------------------------------- rotation

    pub(crate) fn begin_rotation(&mut self, deaths_permille: u64) -> bool {
        if self.secure.rotation.is_some() {
            return false;
        }
        let replaces = self.secure.cas[0].0.ca.clone();
        self.secure.rotation = Some(Rotation { replaces, made: None, deaths_permille, deaths: 0 });
        self.after(1, Event::Rotation);
        true
    }

    /// One step, by whichever replica leads, if all replicas answer it. The operator gives up when the faults are over.
    pub(crate) fn rotate(&mut self) {
        let Some(mut rotation) = self.secure.rotation.take().filter(|_| self.healed_at.is_none()) else { return };
        let reaches_all = |leader: &usize| {
            let answers = |at: usize| self.net.linked(Endpoint::Replica(*leader), Endpoint::Replica(at));
            (0..self.replicas.len()).all(|at| self.replicas[at].awake(self.now) && answers(at))
        };
        if let Some(leader) = self.lasting().filter(reaches_all) {
            let holders: Vec<KeyHolder> = self.secure.cas.iter().map(|(holder, _)| holder.clone()).collect();
            let wanted = RenewRequest { rotate: true, replaces: rotation.replaces.clone(), ..RenewRequest::default() };
            let Ok(Step::Order { to, stage, from }) = key_rotation::next(&holders, leader as u64, &wanted) else {
                return self.rotated(&rotation);
            };
            self.obey(to.replica_id as usize, stage, from, &mut rotation);
            if self.rng.chance(rotation.deaths_permille) && self.replicas[leader].up {
                rotation.deaths += 1;
                self.start_again(leader);
            }
        }
        self.secure.rotation = Some(rotation);
        self.after(STEP_US, Event::Rotation);
    }

    /// `keys_meet`: any two replicas accept each other's certificates.
    fn obey(&mut self, at: usize, stage: KeyStage, from: Option<&KeyHolder>, rotation: &mut Rotation) {
        let next = match from {
            _ if stage != KeyStage::Renewed => None,
            Some(from) => Some(from.ca.clone()),
            None => Some(format!("ca {}", self.fresh())),
        };
        if let Some(next) = &next
            && rotation.made.get_or_insert_with(|| next.clone()) != next
        {
            return self.violate("keys_meet", format!("replica {at} gets {next} in a rotation to {:?}", rotation.made));
        }
        let (holder, former) = &mut self.secure.cas[at];
        holder.stage = stage.into();
        *former = next.map(|next| std::mem::replace(&mut holder.ca, next));
        // A CA vouches for the one after it, in the certificates of replicas that still have both.
        let (own, former) = &self.secure.cas[at];
        let meets = |(other, theirs): &&(KeyHolder, Option<String>)| {
            other.ca == own.ca || former.as_ref() == Some(&other.ca) || theirs.as_ref() == Some(&own.ca)
        };
        if let Some((other, _)) = self.secure.cas.iter().find(|keys| !meets(keys)) {
            let text = format!("replica {at} has {own:?} and {former:?}, and can't talk to {other:?}");
            return self.violate("keys_meet", text);
        }
        self.start_again(at);
    }

    fn start_again(&mut self, replica: usize) {
        self.crash_replica(replica);
        let for_ms = self.rng.range(100, 1_500);
        self.after(for_ms * 1_000, Event::FaultOver(Fault::CrashReplica { replica, for_ms }));
    }

    fn rotated(&mut self, rotation: &Rotation) {
        let is_done = |(holder, former): &(KeyHolder, Option<String>)| {
            rotation.made.as_ref() == Some(&holder.ca) && former.is_none()
        };
        if !self.secure.cas.iter().all(is_done) {
            self.violate("keys_meet", format!("a rotation to {:?} ended with {:?}", rotation.made, self.secure.cas));
        } else if rotation.deaths > 0 {
            self.sometimes.hit(ROTATED);
        }
    }

    // -------------------------------------------------------------------------------------------------- auditor

    /// `role_kept`: a role takes effect at its log entry. `key_kept`: a name is bound to one key until that key is
    /// revoked, which is permanent.
    pub(crate) fn audit_rights(&mut self, cmd: &Cmd, outcome: &Outcome) {
        let known = &mut self.audit.log.rights;
        match (&cmd.body, outcome) {
            (Command::SetPerson { role, .. }, Outcome::Done(_)) => known.role = Some(*role),
            (Command::Requeue { job }, outcome) if cmd.actor == OLGA => {
                let role = known.role;
                let is_refused = matches!(outcome, Outcome::Rejected(no) if no.code == Code::NotOwner);
                match (role, is_refused, matches!(outcome, Outcome::Done(_))) {
                    (Some(Role::Operator), false, true) => self.sometimes.hit(ROLE_GAINED),
                    (Some(Role::User), true, _) => self.sometimes.hit(ROLE_LOST),
                    (Some(Role::Operator), true, _) | (_, _, true) => {
                        self.violate("role_kept", format!("{OLGA} is {role:?}, and got {outcome:?} for job {job}"));
                    }
                    _ => {}
                }
            }
            (Command::RegisterNode(register), Outcome::Done(Reply::Registered { node, .. })) => {
                let (name, key) = (&register.name, register.key);
                let before = known.names.insert(name.clone(), (*node, key));
                if key != MachineKey::NONE && known.refused.contains(&key) {
                    self.violate("key_kept", format!("{name} registered with a key that was shut out"));
                } else if before.is_some_and(|(_, before)| before != key) {
                    self.violate("key_kept", format!("{name} registered with another key than its own"));
                } else if known.freed.remove(name) {
                    self.sometimes.hit(NAME_FREED);
                }
            }
            (Command::RegisterNode(register), Outcome::Rejected(no)) if register.key != MachineKey::NONE => {
                match no.code {
                    Code::IdentityConflict => self.sometimes.hit(NAME_KEPT),
                    Code::MachineRemoved => self.sometimes.hit(KEY_REFUSED),
                    _ => {}
                }
            }
            (Command::ShutOut(ShutOut::Node(node)) | Command::RemoveNode { node }, Outcome::Done(_)) => {
                let Some(name) = known.names.iter().find(|(_, (id, _))| id == node).map(|(name, _)| name.clone())
                else {
                    return;
                };
                known.refused.extend(known.names.remove(&name).map(|(_, key)| key));
                known.freed.insert(name);
            }
            _ => {}
        }
    }
}
