//! Keeps other users away from the PMIx server. OpenPMIx listens on a loopback TCP port and believes the uid that a
//! client claims, so this module asks the kernel who owns the other end of each connection.

use std::collections::BTreeSet;
use std::net::{Shutdown, TcpStream};
use std::os::fd::FromRawFd;
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, io, thread};

use nix::libc;
use nix::unistd::geteuid;
use trust::socket_owner::{Owner, owner_by_addresses};

use crate::sync::unpoisoned;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A read of the kernel's socket table can miss an entry while other sockets close.
const TABLE_READS: usize = 5;

/// The library's handshake blocks, so a connection that stays silent would otherwise stall the server.
pub fn close_periodically() {
    thread::spawn(|| {
        loop {
            thread::sleep(CHECK_INTERVAL);
            close();
        }
    });
}

/// Shuts down every TCP connection of this process whose peer is not a local socket of the same user.
pub fn close() {
    static CHECKED_INODES: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());
    let mut checked = unpoisoned(CHECKED_INODES.lock());
    for socket in fs::read_dir("/proc/self/fd").into_iter().flatten().flatten().filter_map(duplicate_socket) {
        if let (Ok(local), Ok(peer), Ok(stat)) = (socket.local_addr(), socket.peer_addr(), rustix::fs::fstat(&socket))
            && checked.insert(stat.st_ino)
            && (0..TABLE_READS).map(|_| owner_by_addresses(peer, local)).find(|owner| *owner != Owner::Unknown)
                != Some(Owner::Uid(geteuid().as_raw()))
        {
            let _ = socket.shutdown(Shutdown::Both);
            // Requests that have already arrived would remain readable.
            let _ = io::copy(&mut &socket, &mut io::sink());
        }
    }
}

fn duplicate_socket(entry: fs::DirEntry) -> Option<TcpStream> {
    fs::read_link(entry.path()).ok()?.to_str()?.strip_prefix("socket:")?;
    let descriptor = entry.file_name().to_str()?.parse().ok()?;
    // SAFETY: the call fails if the library has closed the descriptor, and otherwise returns one that nobody owns.
    unsafe {
        let copy = libc::fcntl(descriptor, libc::F_DUPFD_CLOEXEC, 0);
        (copy >= 0).then(|| TcpStream::from_raw_fd(copy))
    }
}
