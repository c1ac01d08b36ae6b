//! The proposer's command queue. Commands from agents and the leader have their own capacity and go first. Users are
//! served round-robin, and each can fill only part of the capacity that they share.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use proto::server::Quota;
use statemachine::apply::RELAY_ACTOR;
use statemachine::{Cmd, Command};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::{BUSY_RETRY_DELAY_MS, MAX_QUEUED_COMMANDS, ProposeError};

const MAX_QUEUED_PER_USER: usize = 32_768;
/// A user's command takes one queue slot per this many bytes, rounded up.
const SLOT_BYTES: usize = 2 << 10;
const BUSY: ProposeError = ProposeError::Busy { retry_ms: BUSY_RETRY_DELAY_MS };

#[derive(Clone)]
pub(super) enum Lane {
    System,
    User(Arc<str>),
}

impl Lane {
    /// `is_from_leader`: the command is bound to a leader's term.
    pub fn of(cmd: &Cmd, is_from_leader: bool) -> Self {
        let is_system = match cmd.body {
            Command::RegisterNode(_)
            | Command::Report(_)
            | Command::ReportCheckpoints { .. }
            | Command::History(_)
            | Command::GpuHealth(_)
            | Command::GpuAdmin { .. }
            | Command::NodeAdmin { .. }
            | Command::ConfirmDead { .. }
            | Command::ExtendLeases { .. } => true,
            Command::Checkpoint { .. } => cmd.actor == RELAY_ACTOR,
            Command::ReserveUpload { .. } | Command::ConfirmUpload { .. } => false,
            _ => is_from_leader,
        };
        if is_system { Self::System } else { Self::User(cmd.actor.as_str().into()) }
    }
}

struct Entry<T> {
    item: T,
    _slots: (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
}

pub(super) struct Sender<T> {
    channel: mpsc::UnboundedSender<(Lane, Entry<T>)>,
    system: Arc<Semaphore>,
    all_users: Arc<Semaphore>,
    per_user: Quota,
}

pub(super) struct Receiver<T> {
    channel: mpsc::UnboundedReceiver<(Lane, Entry<T>)>,
    system: VecDeque<Entry<T>>,
    /// Per-user queues. Empty ones are removed.
    users: BTreeMap<Arc<str>, VecDeque<Entry<T>>>,
    turns: VecDeque<Arc<str>>,
}

pub(super) fn channel<T>() -> (Arc<Sender<T>>, Receiver<T>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let slots = || Arc::new(Semaphore::new(MAX_QUEUED_COMMANDS));
    let per_user = Quota::new(MAX_QUEUED_PER_USER);
    (
        Arc::new(Sender { channel: sender, system: slots(), all_users: slots(), per_user }),
        Receiver { channel: receiver, system: VecDeque::new(), users: BTreeMap::new(), turns: VecDeque::new() },
    )
}

impl<T> Sender<T> {
    /// Queues all of the items, or none.
    pub fn send_all(
        &self,
        lane: &Lane,
        items: impl IntoIterator<Item = T> + AsRef<[T]>,
        bytes: fn(&T) -> usize,
    ) -> Result<(), ProposeError> {
        let (shared, user) = match lane {
            Lane::System => (&self.system, None),
            Lane::User(name) => (&self.all_users, Some(name)),
        };
        let slots = |item: &T| if user.is_some() { bytes(item).div_ceil(SLOT_BYTES).max(1) } else { 1 };
        let total: usize = items.as_ref().iter().map(slots).sum();
        let mut own = user.map(|name| self.per_user.try_acquire(name, total).ok_or(BUSY)).transpose()?;
        let total = u32::try_from(total).map_err(|_| BUSY)?;
        let mut shared = shared.clone().try_acquire_many_owned(total).map_err(|_| BUSY)?;
        for item in items {
            let split = |all: &mut OwnedSemaphorePermit| all.split(slots(&item)).expect("part of the total");
            let _slots = (split(&mut shared), own.as_mut().map(split));
            self.channel.send((lane.clone(), Entry { item, _slots })).map_err(|_| ProposeError::Stopped)?;
        }
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        [&self.system, &self.all_users].iter().all(|slots| slots.available_permits() == MAX_QUEUED_COMMANDS)
    }
}

impl<T> Receiver<T> {
    /// Cancel safe. `None` once the sender is gone.
    pub async fn recv(&mut self) -> Option<T> {
        match self.try_recv() {
            Some(item) => Some(item),
            None => self.channel.recv().await.map(|(_, entry)| entry.item),
        }
    }

    pub fn try_recv(&mut self) -> Option<T> {
        while let Ok((lane, entry)) = self.channel.try_recv() {
            let queue = match lane {
                Lane::System => &mut self.system,
                Lane::User(name) => self.users.entry(name).or_insert_with_key(|name| {
                    self.turns.push_back(name.clone());
                    VecDeque::new()
                }),
            };
            queue.push_back(entry);
        }
        self.system.pop_front().or_else(|| self.next_turn()).map(|entry| entry.item)
    }

    fn next_turn(&mut self) -> Option<Entry<T>> {
        let name = self.turns.pop_front()?;
        let queue = self.users.get_mut(&name)?;
        let entry = queue.pop_front();
        if queue.is_empty() {
            self.users.remove(&name);
        } else {
            self.turns.push_back(name);
        }
        entry
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_users_full_proposal_queue_delays_neither_agents_nor_other_users() {
        let (sender, mut receiver) = channel();
        let send = |lane: Lane, items: Vec<u8>| sender.send_all(&lane, items, |_| MAX_QUEUED_PER_USER / 4 * SLOT_BYTES);
        let user = |name: &str| Lane::User(name.into());
        assert_eq!(send(user("alice"), vec![10, 11, 12]), Ok(()));
        assert_eq!(send(user("alice"), vec![98, 99]), Err(BUSY));
        assert_eq!(send(user("bob"), vec![20, 21, 22, 23]), Ok(()));
        assert_eq!(send(user("carol"), vec![30]), Ok(()));
        assert_eq!(send(user("dave"), vec![99]), Err(BUSY));
        assert_eq!(send(Lane::System, vec![1, 2]), Ok(()));
        let order: Vec<u8> = std::iter::from_fn(|| receiver.try_recv()).collect();
        assert_eq!(order, [1, 2, 10, 20, 30, 11, 21, 12, 22, 23]);
        assert!(sender.is_empty());
    }
}
