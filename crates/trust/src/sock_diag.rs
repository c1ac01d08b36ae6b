//! Asks the kernel for the owner of one TCP socket, as sock_diag(7) describes. That takes microseconds, where the
//! time to read `/proc/net/tcp` grows with all sockets of the machine.

use std::net::{IpAddr, SocketAddr};

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const ESTABLISHED: u8 = 1;
/// Bytes of `nlmsghdr`, and of `inet_diag_req_v2` behind it.
const HEADER: usize = 16;
const REQUEST: usize = 56;
/// Field offsets in `inet_diag_msg`.
const STATE: usize = 1;
const UID: usize = 64;
const INODE: usize = 68;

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
    let (family, kind) = (AddressFamily::NETLINK, SocketType::DGRAM);
    let kernel = rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG)).ok()?;
    rustix::net::send(&kernel, &request(local, remote), SendFlags::empty()).ok()?;
    // The kernel has answered when `send` returns. Other accounts may not write to sockets of this kind.
    let mut response = [0; 1_024];
    let (length, _) = rustix::net::recv(&kernel, &mut response[..], RecvFlags::DONTWAIT).ok()?;
    let (header, socket) = response[..length].split_at_checked(HEADER)?;
    let word = |at: usize| Some(u32::from_ne_bytes(*socket.get(at..)?.first_chunk()?));
    // If no connection matches, the kernel returns the socket that listens at `local`.
    let is_held = *socket.get(STATE)? == ESTABLISHED && word(INODE)? != 0;
    let ownership = if is_held { Socket::Of(word(UID)?) } else { Socket::Unowned };
    (header[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()).then_some(ownership)
}

fn request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let family = if local.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let (any_state, any_interface, any_cookie) = ([0xff; 4], [0; 4], [0xff; 8]);
    [
        &((HEADER + REQUEST) as u32).to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
        &[family.as_raw() as u8, IPPROTO_TCP, 0, 0],
        &any_state,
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
