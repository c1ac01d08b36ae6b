//! Asks the kernel for listeners, or a socket's owner or cgroup, as sock_diag(7) describes. That takes microseconds, where
//! the time to read `/proc/net/tcp` grows with all sockets of the machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_DUMP: u16 = 0x300;
const NLMSG_DONE: u16 = 3;
const IPPROTO_TCP: u8 = 6;
const ESTABLISHED: u8 = 1;
const LISTEN: u8 = 10;
/// Bytes of `nlmsghdr`, and of `inet_diag_req_v2` behind it.
const HEADER: usize = 16;
const REQUEST: usize = 56;
/// Field offsets in `inet_diag_msg`.
const STATE: usize = 1;
const PORT: usize = 4;
const ADDRESS: usize = 8;
const UID: usize = 64;
const INODE: usize = 68;
const ATTRIBUTES: usize = 72;
const INET_DIAG_CGROUP_ID: u16 = 21;

/// A socket's ownership, as reported by the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Socket {
    /// Established, and held by a process of this user id.
    Of(u32),
    /// Closed, not accepted yet, or only listening.
    Unowned,
}

/// Looks up the socket with these endpoints. Also `None` if the kernel lacks `tcp_diag` or a sandbox forbids the query.
pub fn socket(local: SocketAddr, remote: SocketAddr) -> Option<Socket> {
    let socket = describe_socket(local, remote)?;
    let word = |at: usize| field(&socket, at).map(u32::from_ne_bytes);
    let is_held = *socket.get(STATE)? == ESTABLISHED && word(INODE)? != 0;
    Some(if is_held { Socket::Of(word(UID)?) } else { Socket::Unowned })
}

/// The ID of the cgroup (v2) in which the socket with these endpoints was created. Linux reports it since 5.8.
pub fn cgroup_of(local: SocketAddr, remote: SocketAddr) -> Option<u64> {
    let socket = describe_socket(local, remote)?;
    if *socket.get(STATE)? == LISTEN {
        return None;
    }
    // Each has its length and its type before its value.
    let mut attributes = socket.get(ATTRIBUTES..)?;
    while u16::from_ne_bytes(field(attributes, 2)?) != INET_DIAG_CGROUP_ID {
        let length = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
        attributes = attributes.get(length.max(1).next_multiple_of(4)..)?;
    }
    field(attributes, 4).map(u64::from_ne_bytes)
}

/// An `inet_diag_msg` with its attributes. If no connection matches, the kernel describes the socket that listens at `local`.
fn describe_socket(local: SocketAddr, remote: SocketAddr) -> Option<Vec<u8>> {
    let kernel = send(&request(local, remote, NLM_F_REQUEST, u32::MAX))?;
    // The kernel has answered when `send` returns. Other accounts may not write to sockets of this kind.
    let mut response = [0; 1_024];
    let (length, _) = rustix::net::recv(&kernel, &mut response[..], RecvFlags::DONTWAIT).ok()?;
    let (header, socket) = response[..length].split_at_checked(HEADER)?;
    (header[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()).then(|| socket.to_vec())
}

/// The address, uid and inode of each listening socket. `None` if the kernel gives no complete list.
pub fn listeners() -> Option<Vec<(SocketAddr, u32, u64)>> {
    let (mut found, mut buffer) = (Vec::new(), [0; 8_192]);
    'families: for any in [SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)), (Ipv6Addr::UNSPECIFIED, 0).into()] {
        let kernel = send(&request(any, any, NLM_F_REQUEST | NLM_F_DUMP, 1 << LISTEN))?;
        loop {
            let (length, _) = rustix::net::recv(&kernel, &mut buffer[..], RecvFlags::DONTWAIT).ok()?;
            let mut messages = &buffer[..length];
            while !messages.is_empty() {
                let length = u32::from_ne_bytes(field(messages, 0)?) as usize;
                let body = messages.get(HEADER..length)?;
                match u16::from_ne_bytes(field(messages, 4)?) {
                    SOCK_DIAG_BY_FAMILY => found.push(parse_listener(body, any.is_ipv4())?),
                    // Its body is an error number.
                    NLMSG_DONE if body.starts_with(&[0; 4]) => continue 'families,
                    _ => return None,
                }
                messages = messages.get(length.next_multiple_of(4)..)?;
            }
        }
    }
    Some(found)
}

fn parse_listener(socket: &[u8], is_ipv4: bool) -> Option<(SocketAddr, u32, u64)> {
    let ip: IpAddr = if is_ipv4 { field::<4>(socket, ADDRESS)?.into() } else { field::<16>(socket, ADDRESS)?.into() };
    let address = SocketAddr::new(ip.to_canonical(), u16::from_be_bytes(field(socket, PORT)?));
    Some((address, u32::from_ne_bytes(field(socket, UID)?), u32::from_ne_bytes(field(socket, INODE)?).into()))
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn send(request: &[u8]) -> Option<OwnedFd> {
    let (family, kind) = (AddressFamily::NETLINK, SocketType::DGRAM);
    let kernel = rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG)).ok()?;
    rustix::net::send(&kernel, request, SendFlags::empty()).ok()?;
    Some(kernel)
}

fn request(local: SocketAddr, remote: SocketAddr, flags: u16, states: u32) -> Vec<u8> {
    let family = if local.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let (any_interface, any_cookie) = ([0; 4], [0xff; 8]);
    [
        &((HEADER + REQUEST) as u32).to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &[0; 8],
        &[family.as_raw() as u8, IPPROTO_TCP, 0, 0],
        &states.to_ne_bytes(),
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &padded(local.ip()),
        &padded(remote.ip()),
        &any_interface,
        &any_cookie,
    ]
    .concat()
}

fn padded(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(v4) => (u128::from(v4.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(v6) => v6.octets(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_an_open_connection_has_an_owner() {
        for at in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(listener) = TcpListener::bind(at) else { continue };
            let here = listener.local_addr().expect("bound");
            let caller = TcpStream::connect(here).expect("it listens");
            let there = caller.local_addr().expect("connected");
            let Some(found) = socket(there, here) else {
                return eprintln!("SKIPPED: this kernel does not answer sock_diag for TCP");
            };
            assert_eq!(found, Socket::Of(rustix::process::geteuid().as_raw()), "{at}");
            assert_eq!(socket(here, there), Some(Socket::Unowned), "{at}: not accepted yet");
            assert_eq!(socket(here, here), Some(Socket::Unowned), "{at}: only a listener has this port");
            drop(caller);
            assert_eq!(socket(there, here), Some(Socket::Unowned), "{at}: closed");
        }
    }
}
