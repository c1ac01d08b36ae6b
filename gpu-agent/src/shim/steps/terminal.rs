//! The terminals of ranks and steps.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::fchown;

use nix::unistd::Pid;
use proto::v1::TerminalSize;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{Winsize, tcgetsid, tcsetwinsize};

use crate::ipc::record::User;

/// The size until a client sends its own.
const DEFAULT_SIZE: TerminalSize = TerminalSize { rows: 24, columns: 80 };

/// Opens a pseudoterminal. Returns the shim's end and the command's end, which `user` owns.
pub fn open(user: Option<&User>) -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let ours = openpt(flags)?;
    unlockpt(&ours)?;
    let theirs = ioctl_tiocgptpeer(&ours, flags)?;
    fcntl_setfl(&ours, OFlags::NONBLOCK)?;
    if let Some(user) = user {
        fchown(&theirs, Some(user.uid), None)?;
    }
    resize(&ours, DEFAULT_SIZE);
    Ok((ours, theirs))
}

/// Programs on the terminal get SIGWINCH.
pub fn resize(terminal: &OwnedFd, size: TerminalSize) {
    let cells = |count: u32| u16::try_from(count).unwrap_or(u16::MAX);
    let size = Winsize { ws_row: cells(size.rows), ws_col: cells(size.columns), ws_xpixel: 0, ws_ypixel: 0 };
    let _ = tcsetwinsize(terminal, size);
}

/// The first process of the session on this terminal, while there is one.
pub fn leader(terminal: &OwnedFd) -> Option<Pid> {
    tcgetsid(terminal).ok().map(|leader| Pid::from_raw(leader.as_raw_nonzero().get()))
}
