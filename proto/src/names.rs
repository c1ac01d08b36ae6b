//! Resolves host names and keeps the last answer, so that known machines stay reachable while the name server is
//! silent. Each name has at most one look-up under way, since the system's resolver may block a thread for many
//! seconds.
//!
//! A name may have addresses that lead nowhere, such as IPv6 behind a firewall that drops it. So the next address is
//! tried after a short wait, and the address that worked comes first from then on.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hyper_util::client::legacy::connect::dns::Name;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tower::Service;

use crate::interfaces;

/// How long a caller waits for a new answer when an older one is known.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);
/// Once an address was silent for this long, the next one is tried as well (RFC 8305).
pub const NEXT: Duration = Duration::from_millis(250);

static CACHE: Mutex<BTreeMap<String, CacheEntry>> = Mutex::new(BTreeMap::new());

type LookupResult = Option<Result<Vec<IpAddr>, String>>;

#[derive(Default)]
struct CacheEntry {
    addrs: Vec<IpAddr>,
    /// The address of the last connection that succeeded.
    worked: Option<IpAddr>,
    /// The look-up under way.
    pending: Option<watch::Receiver<LookupResult>>,
}

fn known() -> MutexGuard<'static, BTreeMap<String, CacheEntry>> {
    CACHE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The resolver for HTTP connectors.
#[derive(Clone, Copy, Debug, Default)]
pub struct Names;

impl Service<Name> for Names {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        Box::pin(async move {
            let addrs = look_up(name.as_str(), system).await?;
            Ok(addrs.into_iter().map(|addr| SocketAddr::new(addr, 0)).collect::<Vec<_>>().into_iter())
        })
    }
}

/// A connection to `host:port`.
pub async fn connect(addr: &str) -> io::Result<TcpStream> {
    if let Ok(addr) = addr.parse::<SocketAddr>() {
        return TcpStream::connect(addr).await;
    }
    let parts = addr.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
    let (host, port) = parts.ok_or_else(|| io::Error::other(format!("{addr} is no host:port")))?;
    let addrs = look_up(host, system).await?.into_iter().map(|ip| SocketAddr::new(ip, port));
    first_of(addrs.collect(), TcpStream::connect).await.inspect(worked)
}

/// The first connection that succeeds: the next address is tried whenever one fails, or is silent for [`NEXT`].
async fn first_of<T, F>(addrs: Vec<SocketAddr>, connect: impl Fn(SocketAddr) -> F) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let mut left = addrs.into_iter();
    let mut tried = FuturesUnordered::new();
    let mut failure = None;
    loop {
        tried.extend(left.next().map(&connect));
        let next = match left.len() {
            0 => tried.next().await,
            _ => match tokio::time::timeout(NEXT, tried.next()).await {
                Ok(next) => next,
                Err(_) => continue,
            },
        };
        match next {
            Some(Ok(made)) => return Ok(made),
            // A refused connection proves that the machine is up, so this error tells the user most.
            Some(Err(error)) if failure.is_none() || error.kind() == io::ErrorKind::ConnectionRefused => {
                failure = Some(error);
            }
            Some(Err(_)) => {}
            None => return Err(failure.unwrap_or_else(|| io::Error::other("it has no address"))),
        }
    }
}

/// Notes the address of a connection that succeeded: names with this address try it first.
pub fn worked(made: &TcpStream) {
    let Ok(ip) = made.peer_addr().map(|at| at.ip()) else { return };
    known().values_mut().filter(|of_name| of_name.addrs.contains(&ip)).for_each(|of_name| of_name.worked = Some(ip));
}

/// The host in `host:port`, without the brackets of IPv6.
pub fn host(addr: &str) -> &str {
    addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_matches(['[', ']'])
}

/// `host:port` for log messages, with the addresses that the name resolves to.
pub fn told(addr: &str) -> String {
    let addrs = known().get(host(addr)).map(|of_name| of_name.addrs.clone()).unwrap_or_default();
    let addrs: Vec<String> = addrs.iter().map(IpAddr::to_string).collect();
    if addrs.is_empty() { addr.to_owned() } else { format!("{addr} ({})", addrs.join(", ")) }
}

/// The socket to bind for `host:port`. /etc/hosts often maps a machine's own name to its loopback address, which no
/// other machine can reach; cloud-init may write such a line at any start. If other machines connect here (`may_come`),
/// all addresses are used: programs on this machine still find the name at its loopback address.
pub async fn to_listen(addr: &str, may_come: bool) -> io::Result<SocketAddr> {
    let found = tokio::net::lookup_host(addr).await?.next();
    let found = found.ok_or_else(|| io::Error::other("it names no address"))?;
    if !may_come {
        return Ok(found);
    }
    Ok(meant(addr, found, outward))
}

fn meant(addr: &str, found: SocketAddr, outward: impl Fn(IpAddr) -> Option<IpAddr>) -> SocketAddr {
    let host = host(addr).to_ascii_lowercase();
    let means_loopback = host.parse::<IpAddr>().is_ok() || host.contains("localhost") || host.contains("loopback");
    let has_others = !means_loopback && found.ip().is_loopback() && outward(found.ip()).is_some();
    SocketAddr::new(if has_others { everywhere(found.ip()) } else { found.ip() }, found.port())
}

fn everywhere(like: IpAddr) -> IpAddr {
    if like.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// The address from which this machine reaches others, in the family of `like`; without a default route the first that
/// is not loopback's.
pub fn outward(like: IpAddr) -> Option<IpAddr> {
    by_default_route(like).or_else(|| interfaces::first(like))
}

/// The address from which this machine reaches others, in the family of `like`; `None` without a default route.
pub fn by_default_route(like: IpAddr) -> Option<IpAddr> {
    // Reserved for documentation.
    towards(match like {
        IpAddr::V4(_) => Ipv4Addr::new(192, 0, 2, 1).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    })
}

/// The address from which this machine reaches another one; `None` without a route.
pub fn towards(far: IpAddr) -> Option<IpAddr> {
    // Connecting a UDP socket sends nothing: the kernel only chooses the route.
    let socket =
        UdpSocket::bind((everywhere(far), 0)).and_then(|socket| socket.connect((far, 9)).map(|()| socket)).ok()?;
    socket.local_addr().ok().map(|at| at.ip())
}

/// Whether `host:port` leads to this machine's loopback. Asks no name server: a name that was never looked up counts as
/// one that does.
pub fn is_loopback(addr: &str) -> bool {
    let host = host(addr);
    match host.parse::<IpAddr>() {
        Ok(ip) => ip.is_loopback(),
        Err(_) => known().get(host).is_none_or(|of_name| of_name.addrs.iter().all(IpAddr::is_loopback)),
    }
}

/// Whether `host:port` leads to this machine, by any of its addresses. Asks no name server.
pub fn is_near(addr: &str) -> bool {
    let host = host(addr);
    let addrs = match host.parse::<IpAddr>() {
        Ok(ip) => vec![ip],
        Err(_) => known().get(host).map(|of_name| of_name.addrs.clone()).unwrap_or_default(),
    };
    addrs.into_iter().any(|ip| ip.is_loopback() || towards(ip) == Some(ip))
}

/// Adds advice to a listener's bind error.
pub fn not_bound(addr: SocketAddr, error: io::Error) -> io::Error {
    let port = addr.port();
    let explanation: &str = match error.kind() {
        io::ErrorKind::AddrInUse if is_held_by_connections(port) => &format!(
            "no process listens on the port, but an outgoing connection has used it within the last minute: try \
             again later. To prevent this, set the sysctl net.ipv4.ip_local_reserved_ports to include port {port}"
        ),
        io::ErrorKind::AddrInUse => "another process is using the port; port 0 picks a free one",
        io::ErrorKind::AddrNotAvailable => {
            "this machine does not have this address: use one of its addresses, or 0.0.0.0 for all of them"
        }
        _ => return error,
    };
    io::Error::new(error.kind(), explanation)
}

/// Whether only non-listening sockets hold this port. The kernel assigns ports in `ip_local_port_range` to outgoing
/// connections, and a connection to such a port can connect to itself.
fn is_held_by_connections(port: u16) -> bool {
    const LISTENS: &str = "0A";
    let tables = ["tcp", "tcp6"].map(|name| std::fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default());
    let local = format!(":{port:04X}");
    let sockets = tables.iter().flat_map(|table| table.lines()).filter_map(|line| {
        let mut words = line.split_ascii_whitespace();
        words.nth(1).filter(|address| address.ends_with(&local)).and(words.nth(1))
    });
    let states: Vec<&str> = sockets.collect();
    !states.is_empty() && !states.contains(&LISTENS)
}

async fn system(name: String) -> io::Result<Vec<IpAddr>> {
    Ok(tokio::net::lookup_host((name, 0)).await?.map(|addr| addr.ip()).collect())
}

async fn look_up<F>(name: &str, ask: impl FnOnce(String) -> F) -> io::Result<Vec<IpAddr>>
where
    F: Future<Output = io::Result<Vec<IpAddr>>> + Send + 'static,
{
    let (before, mut pending) = {
        let mut all = known();
        let of_name = all.entry(name.to_owned()).or_default();
        let under_way = of_name.pending.take().filter(|pending| pending.has_changed().is_ok());
        let pending = under_way.unwrap_or_else(|| begin(name, ask(name.to_owned())));
        of_name.pending = Some(pending.clone());
        (of_name.addrs.clone(), pending)
    };
    let answer = async { pending.wait_for(Option::is_some).await.ok().and_then(|answer| answer.clone()) };
    let answer = match before.is_empty() {
        true => answer.await,
        false => tokio::time::timeout(REFRESH_TIMEOUT, answer).await.unwrap_or_default(),
    };
    let mut addrs = match answer {
        Some(Ok(addrs)) => addrs,
        _ if !before.is_empty() => before,
        Some(Err(why)) => return Err(io::Error::other(format!("the name {name} can't be looked up: {why}"))),
        None => return Err(io::Error::other(format!("the name {name} was not looked up"))),
    };
    let worked = known().get(name).and_then(|of_name| of_name.worked);
    addrs.sort_by_key(|addr| Some(*addr) != worked);
    Ok(addrs)
}

/// The look-up goes on after its caller has given up, so that the next call has the answer.
fn begin(
    name: &str,
    answer: impl Future<Output = io::Result<Vec<IpAddr>>> + Send + 'static,
) -> watch::Receiver<LookupResult> {
    let (tell, pending) = watch::channel(None);
    let name = name.to_owned();
    tokio::spawn(async move {
        let answer = answer.await.map_err(|error| error.to_string());
        let answer =
            answer.and_then(|addrs| if addrs.is_empty() { Err("it has no address".to_owned()) } else { Ok(addrs) });
        if let (Ok(addrs), Some(of_name)) = (&answer, known().get_mut(&name)) {
            of_name.addrs.clone_from(addrs);
        }
        tell.send_replace(Some(answer));
    });
    pending
}

/// Whether no interface of this machine has the address. Other failures to bind don't count.
pub fn is_gone(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Whether `host:port` leads to another machine. A name that can't be looked up does not count.
pub async fn is_elsewhere(addr: &str) -> bool {
    let found = tokio::net::lookup_host(addr).await;
    found.is_ok_and(|mut found| found.all(|at| !at.ip().is_loopback() && is_gone(at.ip())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hostname_that_resolves_to_loopback_listens_on_all_interfaces() {
        let listen = |addr: &str, found: &str| {
            let outward = |_| Some(IpAddr::from([10, 0, 0, 5]));
            meant(addr, found.parse().unwrap(), outward).to_string()
        };
        assert_eq!(listen("gpu1:7402", "127.0.1.1:7402"), "0.0.0.0:7402");
        assert_eq!(listen("GPU1.lab.test:7402", "127.0.0.1:7402"), "0.0.0.0:7402");
        assert_eq!(listen("gpu1:7402", "10.0.0.7:7402"), "10.0.0.7:7402");
        assert_eq!(listen("localhost:0", "127.0.0.1:0"), "127.0.0.1:0");
        assert_eq!(listen("127.0.0.1:0", "127.0.0.1:0"), "127.0.0.1:0");
        assert_eq!(listen("ip6-loopback:0", "[::1]:0"), "[::1]:0");
        assert_eq!(meant("gpu1:1", "127.0.1.1:1".parse().unwrap(), |_| None).to_string(), "127.0.1.1:1");
    }

    #[tokio::test]
    async fn a_bind_error_suggests_a_fix() {
        // Reserved for documentation: no machine has it.
        let refusal = |addr: SocketAddr| not_bound(addr, std::net::TcpListener::bind(addr).unwrap_err());
        let error = refusal("192.0.2.1:0".parse().unwrap());
        assert!(error.to_string().starts_with("this machine does not have this address: use one"), "{error}");
        let taken = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let error = refusal(taken.local_addr().unwrap());
        assert!(error.to_string().contains("port 0"), "{error}");
        let outgoing = TcpStream::connect(taken.local_addr().unwrap()).await.unwrap();
        let error = refusal(outgoing.local_addr().unwrap());
        assert!(error.to_string().contains("an outgoing connection has used it"), "{error}");
    }

    #[tokio::test]
    async fn loopback_and_local_addresses_are_distinguished_from_remote_ones() {
        assert!(is_loopback("127.0.1.1:7401") && is_loopback("[::1]:7401") && is_loopback("localhost:7401"));
        assert!(!is_loopback("10.0.0.5:7401") && !is_loopback("[fd99::13]:7401"));
        // Reserved for documentation: no machine has it.
        let far = |_: String| async { Ok(vec![IpAddr::from([192, 0, 2, 5])]) };
        look_up("far.test", far).await.unwrap();
        assert!(!is_loopback("far.test:7401"));
        assert!(is_near("127.0.1.1:7401") && !is_near("far.test:7401") && !is_near("never-looked-up.test:7401"));
        assert!(by_default_route(Ipv4Addr::UNSPECIFIED.into()).is_none_or(|own| is_near(&format!("{own}:7401"))));
    }

    #[tokio::test]
    async fn connect_falls_back_to_the_next_address_and_then_prefers_it() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (silent, works) = (IpAddr::from([127, 0, 0, 9]), IpAddr::from([127, 0, 0, 1]));
        let answer = move |_: String| async move { Ok(vec![silent, works]) };
        let addrs = look_up("two.test", answer).await.unwrap();
        let connect = |to: SocketAddr| async move {
            if to.ip() == silent { std::future::pending().await } else { TcpStream::connect(to).await }
        };
        let addrs = addrs.into_iter().map(|ip| SocketAddr::new(ip, listener.local_addr().unwrap().port())).collect();
        let made = tokio::time::timeout(NEXT * 8, first_of(addrs, connect)).await.expect("in time").unwrap();
        worked(&made);
        assert_eq!(look_up("two.test", answer).await.unwrap(), [works, silent]);
        assert_eq!(told("two.test:7400"), "two.test:7400 (127.0.0.9, 127.0.0.1)");
        let refused = |_| std::future::ready(Err::<(), _>(io::Error::from(io::ErrorKind::ConnectionRefused)));
        let error = first_of(vec![(silent, 1).into(), (works, 1).into()], refused).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn cached_addresses_are_used_while_dns_is_unavailable() {
        let at = |last: u8| vec![IpAddr::from([10, 0, 0, last])];
        let refused = look_up("one.test", |_| async { Err(io::Error::other("no such name")) }).await.unwrap_err();
        assert_eq!(refused.to_string(), "the name one.test can't be looked up: no such name");
        let answers = |last: u8| move |_: String| async move { Ok(vec![IpAddr::from([10, 0, 0, last])]) };
        assert_eq!(look_up("one.test", answers(1)).await.unwrap(), at(1));
        assert_eq!(look_up("one.test", answers(2)).await.unwrap(), at(2), "it has moved");
        assert_eq!(look_up("one.test", |_| async { Err(io::Error::other("down")) }).await.unwrap(), at(2));
        assert_eq!(look_up("one.test", |_| std::future::pending()).await.unwrap(), at(2));
        let second_lookup = |_: String| -> std::future::Pending<_> { panic!("one look-up at a time") };
        assert_eq!(look_up("one.test", second_lookup).await.unwrap(), at(2));
    }
}
