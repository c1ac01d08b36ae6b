//! Readiness and watchdog notifications, as in sd_notify(3). Nothing is sent without NOTIFY_SOCKET.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use gpu_agent::agent::containers::subprocess;

/// How long a full socket may keep the service waiting.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// Pings per watchdog timeout, so that some may be lost.
const BEATS: u32 = 3;
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether systemd runs this process, and is shutting the machine down. A restart of a service sends the same signal.
pub fn is_shutting_down() -> bool {
    let mut query = subprocess::clean_command("systemctl");
    query.args(["show", "--value", "--property=SystemState"]);
    std::env::var_os("INVOCATION_ID").is_some()
        && subprocess::run(&mut query, QUERY_TIMEOUT, || true).is_ok_and(|state| state == "stopping")
}

pub struct Systemd {
    socket: Option<(UnixDatagram, SocketAddr)>,
    /// The watchdog timeout, if enabled.
    watches: Option<Duration>,
}

impl Systemd {
    pub fn of_environment() -> Self {
        let number = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
        let is_meant = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
        let watches = number("WATCHDOG_USEC").filter(|_| is_meant).map(Duration::from_micros);
        match std::env::var_os("NOTIFY_SOCKET") {
            Some(address) => Self::at(&address, watches),
            None => Self { socket: None, watches: None },
        }
    }

    /// A service whose systemd can't be reached runs all the same.
    fn at(address: &OsStr, watches: Option<Duration>) -> Self {
        let socket = connect(address)
            .inspect_err(|error| tracing::warn!(%error, ?address, "systemd notifications are disabled"));
        Self { socket: socket.ok(), watches: watches.filter(|watches| !watches.is_zero()) }
    }

    /// The service has started; `status` is what `systemctl status` shows.
    pub fn ready(&self, status: &str) {
        self.tell(&format!("READY=1\nSTATUS={}", status.replace('\n', " ")));
    }

    /// Asks for more time to stop than the unit's `TimeoutStopSec`.
    pub fn extend_stop(&self, status: &str, timeout: Duration) {
        self.tell(&format!("STATUS={status}\nEXTEND_TIMEOUT_USEC={}", timeout.as_micros()));
    }

    fn tell(&self, what: &str) {
        let Some((socket, address)) = &self.socket else { return };
        if let Err(error) = socket.send_to_addr(what.as_bytes(), address) {
            tracing::warn!(%error, "failed to notify systemd: {what}");
        }
    }

    /// Runs `work` while pinging the watchdog. `touch` exercises what the work needs, such as a lock. If either blocks
    /// this task, the pings stop and systemd restarts the service.
    pub async fn watch<T>(&self, work: impl Future<Output = T>, touch: impl Fn()) -> T {
        let Some(watches) = self.watches.filter(|_| self.socket.is_some()) else { return work.await };
        let mut beat = tokio::time::interval(watches / BEATS);
        beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        tokio::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                _ = beat.tick() => {
                    touch();
                    self.tell("WATCHDOG=1");
                }
            }
        }
    }
}

fn connect(address: &OsStr) -> io::Result<(UnixDatagram, SocketAddr)> {
    let address = match address.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(address)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    Ok((socket, address))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heard(socket: &UnixDatagram) -> String {
        let mut bytes = [0; 200];
        let count = socket.recv(&mut bytes).expect("a word");
        String::from_utf8_lossy(&bytes[..count]).into_owned()
    }

    #[tokio::test]
    async fn systemd_gets_ready_and_watchdog_notifications() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("notify");
        let listener = UnixDatagram::bind(&path).expect("a socket");
        listener.set_read_timeout(Some(Duration::from_secs(20))).expect("a limit");
        let systemd = Systemd::at(path.as_os_str(), Some(Duration::from_millis(30)));
        systemd.ready("two\nlines");
        assert_eq!(heard(&listener), "READY=1\nSTATUS=two lines");
        let touched = std::cell::Cell::new(0);
        let work = tokio::time::sleep(Duration::from_millis(100));
        systemd.watch(work, || touched.set(touched.get() + 1)).await;
        assert!(touched.get() >= 2, "{touched:?}");
        assert_eq!(heard(&listener), "WATCHDOG=1");
    }

    #[test]
    fn systemd_notifications_reach_an_abstract_socket() {
        let name = format!("ares-test-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).expect("a name");
        let listener = UnixDatagram::bind_addr(&address).expect("a socket");
        Systemd::at(OsStr::new(&format!("@{name}")), None).ready("up");
        assert_eq!(heard(&listener), "READY=1\nSTATUS=up");
    }

    #[tokio::test]
    async fn a_future_under_the_watchdog_completes_if_the_systemd_socket_is_missing() {
        let nowhere = Systemd::at(OsStr::new("/var/empty/none"), Some(Duration::from_secs(1)));
        nowhere.ready("up");
        assert_eq!(nowhere.watch(async { 5 }, || {}).await, 5);
    }
}
