//! The parts of `ares forward` that need the job's credentials.

use std::collections::BTreeSet;
use std::fs;
use std::io;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use serde::{Deserialize, Serialize};

use super::{Channel, Class, Operation, descriptors};
use crate::ipc::record::PROC;

pub const MAX_SOCKETS: usize = 32;

/// Finds which of the socket `inodes` these processes hold. Root may lack CAP_SYS_PTRACE to see that.
#[derive(Serialize, Deserialize)]
pub struct ListSockets {
    pub pids: Vec<i32>,
    pub inodes: BTreeSet<u64>,
}

impl Operation for ListSockets {
    const NAME: &'static str = "list-sockets";
    const CLASS: Class = Class::Query;
    type Handles = ();
    type Output = BTreeSet<u64>;

    fn open(&self) -> io::Result<Self::Handles> {
        Ok(())
    }

    fn run(self, (): Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        let inode = |entry: fs::DirEntry| -> Option<u64> {
            fs::read_link(entry.path()).ok()?.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
        };
        let directories = self.pids.iter().filter_map(|pid| fs::read_dir(format!("{PROC}/{pid}/fd")).ok());
        Ok(directories.flatten().flatten().filter_map(inode).filter(|inode| self.inodes.contains(inode)).collect())
    }
}

/// Passes non-blocking TCP sockets to the agent, ahead of any frame. Firewalls see the credentials of their creator.
#[derive(Serialize, Deserialize)]
pub struct CreateSockets {
    pub ipv6: bool,
    /// At most [`MAX_SOCKETS`].
    pub count: usize,
}

impl Operation for CreateSockets {
    const NAME: &'static str = "create-sockets";
    const CLASS: Class = Class::Query;
    type Handles = ();
    type Output = ();

    fn open(&self) -> io::Result<Self::Handles> {
        Ok(())
    }

    fn run(self, (): Self::Handles, channel: &mut Channel) -> io::Result<Self::Output> {
        let family = if self.ipv6 { AddressFamily::INET6 } else { AddressFamily::INET };
        let sockets = (0..self.count).map(|_| socket_with(family, SocketType::STREAM, SocketFlags::NONBLOCK, None));
        descriptors::send(channel.output.get_ref(), &sockets.collect::<Result<Vec<_>, _>>()?)
    }
}
