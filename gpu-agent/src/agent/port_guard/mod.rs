//! Keeps other accounts away from an attempt's `PORT` and from the ports that were forwarded, and other hosts away from a
//! service's instance. It needs an agent that runs each job under its user's account.
//!
//! An attempt's rules are in two equal tables. One outlives the agent. The other is owned by the agent's socket, so that
//! `nft flush ruleset` leaves it alone; the agent then restores the first.

mod nftables;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use trust::socket_owner;

use self::nftables::{Lifetime, Nftables, Rule};
use crate::agent::data_dir::attempts::{AttemptRecord, Attempts};

/// How often deleted tables are restored, and the rules of forwarded ports follow their listeners.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// An attempt's rules must fit into one transaction.
const MAX_RULES: usize = 64;
const OWNED_SUFFIX: &str = "-owned";

/// The default guards nothing.
#[derive(Clone, Default)]
pub struct PortGuard(Option<Arc<Mutex<Firewall>>>);

struct Firewall {
    attempts: Attempts,
    /// Begins the names of this agent's tables.
    prefix: String,
    nftables: Nftables,
    guarded: BTreeMap<u64, GuardedAttempt>,
}

struct GuardedAttempt {
    uid: u32,
    server: Option<Rule>,
    forwarded: BTreeSet<u16>,
    /// `None` if the kernel may have other rules.
    installed: Option<Vec<Rule>>,
}

impl PortGuard {
    /// Takes over the tables of the `live` attempts, and deletes the others that an earlier agent of this `name` left.
    pub fn open(name: &str, attempts: Attempts, live: impl Iterator<Item = u64>) -> Self {
        let guarded = live.filter_map(|token| {
            let attempt = GuardedAttempt::of(&attempts.read_record(token).ok()?)?;
            (attempt.server.is_some() || !attempt.forwarded.is_empty()).then_some((token, attempt))
        });
        let guarded = guarded.collect();
        let mut firewall = Firewall { attempts, prefix: format!("{name}-"), nftables: Nftables::default(), guarded };
        if let Err(error) = firewall.delete_stale_tables() {
            tracing::warn!(%error, "cannot use nftables, so this node runs no services and no jobs with --ready");
        }
        if let Err(error) = firewall.refresh() {
            tracing::warn!(%error, "failed to guard the ports of running jobs");
        }
        Self(Some(Arc::new(Mutex::new(firewall))))
    }

    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    fn lock(&self) -> Option<MutexGuard<'_, Firewall>> {
        Some(self.0.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Call it once the attempt has its record, and before its ranks start.
    pub fn guard_server(&self, token: u64) -> io::Result<()> {
        let Some(mut firewall) = self.lock() else { return Ok(()) };
        firewall.load_attempt(token)?;
        firewall.install(token, &[])
    }

    /// Guards a port on which the attempt listens, until the attempt ends.
    pub fn guard_forwarded(&self, token: u64, port: u16) -> io::Result<()> {
        let Some(mut firewall) = self.lock() else { return Ok(()) };
        let is_guarded = firewall.guarded.get(&token).is_some_and(|attempt| attempt.has_port(port));
        // An attempt that has ended may have been released already.
        if is_guarded || !firewall.attempts.may_run(token) {
            return Ok(());
        }
        let mut record = firewall.attempts.read_record(token)?;
        record.forwarded_ports.insert(port);
        firewall.attempts.write_record(token, &record)?;
        firewall.load_attempt(token)?;
        firewall.install(token, &list_listeners())
    }

    pub fn release(&self, token: u64) {
        let Some(mut firewall) = self.lock() else { return };
        if firewall.guarded.remove(&token).is_some()
            && let Err(error) = firewall.replace_tables(token, 0, &[])
        {
            tracing::warn!(token, %error, "failed to delete the firewall rules of an ended attempt");
        }
    }

    pub async fn watch(self) {
        let mut has_failed = false;
        while self.is_enabled() {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            let guard = self.clone();
            let refresh = move || guard.lock().map_or(Ok(()), |mut firewall| firewall.refresh());
            let Ok(refreshed) = tokio::task::spawn_blocking(refresh).await else { return };
            if !has_failed && let Err(error) = &refreshed {
                tracing::warn!(%error, "failed to guard the ports of running jobs");
            }
            has_failed = refreshed.is_err();
        }
    }
}

impl Firewall {
    fn load_attempt(&mut self, token: u64) -> io::Result<()> {
        let attempt = GuardedAttempt::of(&self.attempts.read_record(token)?);
        self.guarded.insert(token, attempt.ok_or_else(|| io::Error::other("the attempt's account is not recorded"))?);
        Ok(())
    }

    /// The tokens of the attempts that have a lasting table.
    fn list_tokens(&mut self) -> io::Result<BTreeSet<u64>> {
        let tables = self.nftables.list_tables()?;
        Ok(tables.iter().filter_map(|table| table.strip_prefix(&self.prefix)?.parse().ok()).collect())
    }

    fn delete_stale_tables(&mut self) -> io::Result<()> {
        for token in self.list_tokens()? {
            if !self.guarded.contains_key(&token) {
                self.replace_tables(token, 0, &[])?;
            }
        }
        Ok(())
    }

    fn refresh(&mut self) -> io::Result<()> {
        if self.guarded.is_empty() {
            return Ok(());
        }
        let present = self.list_tokens()?;
        for (token, attempt) in &mut self.guarded {
            if !present.contains(token) && attempt.installed.as_ref().is_some_and(|rules| !rules.is_empty()) {
                tracing::info!(token, "restoring firewall rules that another program deleted");
                attempt.installed = None;
            }
        }
        let has_forwards = self.guarded.values().any(|attempt| !attempt.forwarded.is_empty());
        let listeners = if has_forwards { list_listeners() } else { Vec::new() };
        let tokens: Vec<u64> = self.guarded.keys().copied().collect();
        // One attempt's failure must not leave the others unguarded.
        let results: Vec<io::Result<()>> = tokens.into_iter().map(|token| self.install(token, &listeners)).collect();
        results.into_iter().collect()
    }

    fn install(&mut self, token: u64, listeners: &[Listener]) -> io::Result<()> {
        let Some(attempt) = self.guarded.get(&token) else { return Ok(()) };
        let rules = attempt.rules(listeners);
        if attempt.installed.as_ref() == Some(&rules) {
            return Ok(());
        }
        self.replace_tables(token, attempt.uid, &rules)?;
        self.guarded.entry(token).and_modify(|attempt| attempt.installed = Some(rules));
        Ok(())
    }

    fn replace_tables(&mut self, token: u64, uid: u32, rules: &[Rule]) -> io::Result<()> {
        let table = format!("{}{token}", self.prefix);
        if let Err(error) = self.nftables.replace_table(&format!("{table}{OWNED_SUFFIX}"), Lifetime::Owned, uid, rules)
        {
            tracing::debug!(token, %error, "failed to write an owned table, which needs Linux 5.12");
        }
        self.nftables.replace_table(&table, Lifetime::Lasting, uid, rules)
    }
}

/// The address of a listening socket, and its uid.
type Listener = (SocketAddr, u32);

fn list_listeners() -> Vec<Listener> {
    socket_owner::listeners().into_iter().map(|socket| (socket.local, socket.uid)).collect()
}

impl GuardedAttempt {
    fn of(record: &AttemptRecord) -> Option<Self> {
        let server = record.server.as_ref().map(|server| Rule {
            port: server.port,
            address: None,
            refuses_other_hosts: server.refuses_other_hosts,
        });
        let uid = record.credentials.as_ref()?.uid;
        Some(Self { uid, server, forwarded: record.forwarded_ports.clone(), installed: None })
    }

    fn has_port(&self, port: u16) -> bool {
        self.server.is_some_and(|rule| rule.port == port) || self.forwarded.contains(&port)
    }

    /// The job chooses a forwarded port itself. So a rule covers only the addresses at which its account listens, or the
    /// job could lock everyone out of another program's port.
    fn rules(&self, listeners: &[Listener]) -> Vec<Rule> {
        let mut forwarded = BTreeSet::new();
        for (local, uid) in listeners {
            let port = local.port();
            if *uid != self.uid || !self.forwarded.contains(&port) {
                continue;
            }
            let rule = |address| Rule { port, address: Some(address), refuses_other_hosts: false };
            forwarded.insert(rule(local.ip()));
            // A listener on `::` usually accepts IPv4 too.
            let has_ipv4_listener = listeners.iter().any(|(other, _)| other.port() == port && other.is_ipv4());
            if local.ip().is_unspecified() && !has_ipv4_listener {
                forwarded.insert(rule(IpAddr::V4(Ipv4Addr::UNSPECIFIED)));
            }
        }
        self.server.into_iter().chain(forwarded).take(MAX_RULES).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forwarded_port_is_guarded_only_where_its_account_listens() {
        let attempt = GuardedAttempt { uid: 7, server: None, forwarded: [8888].into(), installed: None };
        let guarded = |listeners: &[(&str, u32)]| -> Vec<String> {
            let listeners: Vec<Listener> = listeners.iter().map(|(at, uid)| (at.parse().unwrap(), *uid)).collect();
            attempt.rules(&listeners).iter().map(|rule| rule.address.unwrap().to_string()).collect()
        };
        assert_eq!(guarded(&[("127.0.0.2:8888", 7), ("127.0.0.1:8888", 8), ("127.0.0.1:22", 7)]), ["127.0.0.2"]);
        assert_eq!(guarded(&[("0.0.0.0:8888", 7), ("[::1]:8888", 8)]), ["0.0.0.0"]);
        assert_eq!(guarded(&[("[::]:8888", 7)]), ["0.0.0.0", "::"]);
        assert_eq!(guarded(&[("[::]:8888", 7), ("127.0.0.1:8888", 8)]), ["::"]);
        assert!(guarded(&[("0.0.0.0:8888", 8)]).is_empty(), "another user has taken the port");
    }
}
