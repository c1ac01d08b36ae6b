//! Which account of this machine opened a connection. The kernel names the owner of the socket at the other end.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::OnceLock;

use nix::unistd::{Uid, User};
use tokio::net::TcpStream;

#[cfg(target_os = "linux")]
use crate::sock_diag::{self, Socket};
use crate::{Account, is_same_host};

/// The kernel's tables of TCP sockets: the fallback when [`sock_diag`] gives no answer.
const PROC_TCP_TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];
/// States in those tables.
const ESTABLISHED: u8 = 1;
const LISTEN: u8 = 10;
/// Defines the lowest uid of regular users.
const LOGIN_DEFS: &str = "/etc/login.defs";
/// The uid of `nobody`, which stands for accounts that are unknown here.
pub const NOBODY: u32 = 65_534;

/// The owner of the socket at the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    Uid(u32),
    /// The client has closed its end, so the kernel no longer reports an owner.
    Closed,
    /// The socket is on another machine or in another network namespace.
    Unknown,
}

/// Looks up the owner of a new connection, from which nothing was read yet.
pub async fn owner_of(stream: &TcpStream) -> Owner {
    let (theirs, ours) = match (is_same_host(stream), stream.peer_addr(), stream.local_addr()) {
        (Ok(true), Ok(theirs), Ok(ours)) => (plain(theirs), plain(ours)),
        (Ok(false), ..) => return Owner::Unknown,
        _ => return Owner::Closed,
    };
    let found = look_up(theirs, ours).await;
    // If the caller aborted the connection, another account may have reused its port before the lookup.
    if matches!(stream.take_error(), Ok(None)) { found } else { Owner::Closed }
}

/// Like [`owner_of`], but also finds a peer that has finished sending and still holds its socket.
pub async fn owner_of_half_closed(stream: &TcpStream) -> Owner {
    let owner = owner_of(stream).await;
    let (Owner::Closed | Owner::Unknown, Ok(theirs), Ok(ours)) = (owner, stream.peer_addr(), stream.local_addr())
    else {
        return owner;
    };
    let scan = move || PROC_TCP_TABLES.into_iter().flat_map(entries).find(|it| it.is_held(plain(theirs), plain(ours)));
    let found = tokio::task::spawn_blocking(scan).await.ok().flatten();
    // After a reset the stream has no peer, and the entry may be that of a new connection.
    found.filter(|_| stream.peer_addr().is_ok()).map_or(owner, |it| Owner::Uid(it.uid))
}

/// The owner of the socket that is connected from `theirs` to `ours`. May block while it reads the kernel's tables.
pub fn owner_by_addresses(theirs: SocketAddr, ours: SocketAddr) -> Owner {
    let (theirs, ours) = (plain(theirs), plain(ours));
    query_kernel(theirs, ours).unwrap_or_else(|| scan_tables(theirs, ours))
}

async fn look_up(theirs: SocketAddr, ours: SocketAddr) -> Owner {
    match query_kernel(theirs, ours) {
        Some(owner) => owner,
        None => tokio::task::spawn_blocking(move || scan_tables(theirs, ours)).await.unwrap_or(Owner::Unknown),
    }
}

#[cfg(target_os = "linux")]
fn query_kernel(theirs: SocketAddr, ours: SocketAddr) -> Option<Owner> {
    Some(match sock_diag::socket(theirs, ours)? {
        Socket::Of(uid) => Owner::Uid(uid),
        Socket::Unowned => Owner::Closed,
    })
}

#[cfg(not(target_os = "linux"))]
fn query_kernel(_: SocketAddr, _: SocketAddr) -> Option<Owner> {
    None
}

fn scan_tables(theirs: SocketAddr, ours: SocketAddr) -> Owner {
    let uid = PROC_TCP_TABLES.iter().find_map(|table| owner(&fs::read_to_string(table).ok()?, theirs, ours));
    uid.map_or(Owner::Unknown, Owner::Uid)
}

impl Owner {
    /// `None` also for a uid without a name.
    pub async fn account(self) -> Option<Account> {
        let Self::Uid(uid) = self else { return None };
        tokio::task::spawn_blocking(move || account_by_uid(uid)).await.ok()?
    }
}

/// The account with this uid, if any. May be slow with a remote directory service.
pub fn account_by_uid(uid: u32) -> Option<Account> {
    let user = User::from_uid(Uid::from_raw(uid)).ok()??;
    let is_system = uid != 0 && uid < min_user_uid() || uid == NOBODY;
    Some(Account { name: user.name.into(), is_system })
}

/// The lowest uid of a person's account on this machine.
pub fn min_user_uid() -> u32 {
    static LEAST: OnceLock<u32> = OnceLock::new();
    *LEAST.get_or_init(|| least_in(&fs::read_to_string(LOGIN_DEFS).unwrap_or_default()))
}

fn least_in(definitions: &str) -> u32 {
    const USUAL: u32 = 1_000;
    let value = definitions.lines().find_map(|line| line.trim_start().strip_prefix("UID_MIN")?.trim().parse().ok());
    value.unwrap_or(USUAL)
}

/// The account of this process, if it has a name.
pub fn current_account() -> Option<String> {
    Some(User::from_uid(Uid::effective()).ok()??.name)
}

pub(crate) fn plain(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// The user id of the socket with these ends. Only an established connection that a process holds counts: for all
/// others the kernel may write 0, which is root.
fn owner(list: &str, local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    list.lines()
        .filter_map(SocketEntry::parse)
        .find(|it| it.state == ESTABLISHED && it.is_held(local, remote))
        .map(|it| it.uid)
}

/// A row of the kernel's table of TCP sockets.
#[derive(Debug, PartialEq, Eq)]
pub struct SocketEntry {
    pub local: SocketAddr,
    remote: SocketAddr,
    state: u8,
    pub uid: u32,
    /// 0 if no process holds it.
    pub inode: u64,
}

impl SocketEntry {
    fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, local, remote, state, _, _, _, uid, _, inode, ..] = words[..] else { return None };
        Some(Self {
            local: address(local)?,
            remote: address(remote)?,
            state: u8::from_str_radix(state, 16).ok()?,
            uid: uid.parse().ok()?,
            inode: inode.parse().ok()?,
        })
    }

    fn is_held(&self, local: SocketAddr, remote: SocketAddr) -> bool {
        self.inode != 0 && (self.local, self.remote) == (local, remote)
    }
}

fn entries(table: &'static str) -> impl Iterator<Item = SocketEntry> {
    let lines = fs::File::open(table).into_iter().flat_map(|file| BufReader::new(file).lines().map_while(Result::ok));
    lines.filter_map(|line| SocketEntry::parse(&line))
}

/// The listening TCP sockets of this network namespace.
pub fn listeners() -> Vec<SocketEntry> {
    #[cfg(target_os = "linux")]
    if let Some(found) = sock_diag::listeners() {
        let remote = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let entry = |(local, uid, inode)| SocketEntry { local, remote, state: LISTEN, uid, inode };
        return found.into_iter().map(entry).collect();
    }
    scan_listeners()
}

fn scan_listeners() -> Vec<SocketEntry> {
    // The kernel lists them first.
    PROC_TCP_TABLES.into_iter().flat_map(|table| entries(table).take_while(|it| it.state == LISTEN)).collect()
}

/// Parses an address from the kernel's tables: 32-bit words in native byte order, then the port.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let words: Vec<[u8; 4]> = (0..ip.len())
        .step_by(8)
        .map(|at| u32::from_str_radix(ip.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes))
        .collect::<Option<_>>()?;
    let ip: IpAddr = match words[..] {
        [v4] => Ipv4Addr::from(v4).into(),
        [_, _, _, _] => Ipv6Addr::from(<[u8; 16]>::try_from(words.concat()).ok()?).into(),
        _ => return None,
    };
    Some(SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_local_connection_is_attributed_to_the_callers_account() {
        let own = current_account().expect("an account with a name");
        for at in ["127.0.0.1:0", "[::]:0"] {
            let Ok(listener) = TcpListener::bind(at).await else { continue };
            let port = listener.local_addr().expect("bound").port();
            let caller = TcpStream::connect(("127.0.0.1", port)).await.expect("it listens");
            let (accepted, _) = listener.accept().await.expect("connected");
            let found = owner_of(&accepted).await.account().await;
            assert_eq!(found.map(|account| account.name.to_string()), Some(own.clone()), "{at}");
            drop(caller);
            // The port may be another account's by now.
            accepted.readable().await.expect("it ended");
            assert_eq!(owner_of(&accepted).await.account().await, None, "{at}");
        }
    }

    #[test]
    fn netlink_and_proc_list_the_same_listeners() {
        // More than one netlink datagram holds.
        let addresses = ["127.0.0.1:0", "[::1]:0", "[::ffff:127.0.0.1]:0"].repeat(70);
        let sockets: Vec<_> = addresses.into_iter().flat_map(std::net::TcpListener::bind).collect();
        let own: Vec<_> = sockets.iter().map(|it| plain(it.local_addr().unwrap())).collect();
        let [queried, scanned] = [listeners(), scan_listeners()].map(|all| {
            let entries = all.into_iter().filter(|it| own.contains(&it.local));
            entries.map(|it| (it.local, it.uid, it.inode)).collect::<std::collections::BTreeSet<_>>()
        });
        assert_eq!((queried.len(), &queried), (own.len(), &scanned));
    }

    #[test]
    fn uid_min_is_parsed_from_login_defs_and_defaults_to_1000() {
        assert_eq!(least_in("# UID_MIN 7\nSYS_UID_MIN\t101\nUID_MIN\t\t\t  500\n"), 500);
        assert_eq!(least_in(""), 1_000);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn a_socket_that_no_process_holds_has_no_owner() {
        let list = |state: &str, inode: &str| {
            format!(
                "head\n 2: 0100007F:85F6 0100007F:BEFF {state} 00000000:00000000 00:00000000 00000000  1007  0 {inode} 2 0\n"
            )
        };
        let (caller, here) = ("127.0.0.1:34294".parse().expect("one"), "127.0.0.1:48895".parse().expect("one"));
        assert_eq!(owner(&list("01", "1761651"), caller, here), Some(1007));
        assert_eq!(owner(&list("01", "1761651"), here, caller), None);
        assert_eq!(owner(&list("01", "0"), caller, here), None, "not accepted yet, or given up");
        assert_eq!(owner(&list("05", "1761651"), caller, here), None, "closed");
        let v6 = address("0000000000000000FFFF00000100007F:0050");
        assert_eq!(v6, Some("127.0.0.1:80".parse().expect("an address")));
    }
}
