//! Looks at standard input without consuming it: what a job has not read belongs to the shell.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, SeekFrom, fstat, seek};
use rustix::io::{Errno, pread, read};
#[cfg(target_os = "linux")]
use rustix::pipe::{PipeFlags, SpliceFlags, pipe_with, tee};

/// Most bytes in one piece.
pub const MAX_CHUNK_BYTES: usize = 64 << 10;

pub struct Peek {
    from: OwnedFd,
    kind: Kind,
}

enum Kind {
    /// The shell shares the file's offset.
    File,
    /// Waiting data is copied through a second pipe, with tee(2).
    #[cfg(target_os = "linux")]
    Pipe { reader: OwnedFd, writer: OwnedFd },
    /// Reading consumes the data.
    Other,
}

impl Peek {
    pub fn new(from: OwnedFd) -> Self {
        let kind = match fstat(&from).map(|stat| FileType::from_raw_mode(stat.st_mode)) {
            Ok(FileType::RegularFile) => Kind::File,
            #[cfg(target_os = "linux")]
            Ok(FileType::Fifo) => Self::pipe(&from).unwrap_or(Kind::Other),
            _ => Kind::Other,
        };
        Self { from, kind }
    }

    /// `None` if the system can't copy pipes.
    #[cfg(target_os = "linux")]
    fn pipe(from: &OwnedFd) -> Option<Kind> {
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC).ok()?;
        match tee(from, &writer, 1, SpliceFlags::NONBLOCK) {
            Ok(0) | Err(Errno::AGAIN) => {}
            Ok(_) => {
                read(&reader, &mut [0; 1][..]).ok()?;
            }
            Err(_) => return None,
        }
        Some(Kind::Pipe { reader, writer })
    }

    /// Waits for the next piece; empty at the end.
    pub fn peek(&self) -> io::Result<Vec<u8>> {
        let mut piece = vec![0; MAX_CHUNK_BYTES];
        loop {
            let looked = match &self.kind {
                Kind::File => {
                    seek(&self.from, SeekFrom::Current(0)).and_then(|at| pread(&self.from, &mut piece[..], at))
                }
                #[cfg(target_os = "linux")]
                Kind::Pipe { reader, writer } => self.wait(None).and_then(|_| {
                    let copied = tee(&self.from, writer, MAX_CHUNK_BYTES, SpliceFlags::NONBLOCK)?;
                    let mut length = 0;
                    while length < copied {
                        length += read(reader, &mut piece[length..copied])?;
                    }
                    Ok(copied)
                }),
                Kind::Other => self.wait(None).and_then(|_| read(&self.from, &mut piece[..])),
            };
            match looked {
                // A signal interrupted the call, or another reader took the data.
                Err(Errno::INTR | Errno::AGAIN) => {}
                looked => {
                    piece.truncate(looked?);
                    return Ok(piece);
                }
            }
        }
    }

    /// Consumes `count` of the bytes that were looked at, which the job has read.
    pub fn take(&self, count: usize) {
        match &self.kind {
            Kind::File => {
                let _ = seek(&self.from, SeekFrom::Current(count as i64));
            }
            #[cfg(target_os = "linux")]
            Kind::Pipe { .. } => {
                let mut count = count;
                let mut taken = vec![0; count.min(MAX_CHUNK_BYTES)];
                let now = Timespec { tv_sec: 0, tv_nsec: 0 };
                while count > 0 && self.wait(Some(&now)).is_ok_and(|ready| ready > 0) {
                    let most = count.min(MAX_CHUNK_BYTES);
                    match read(&self.from, &mut taken[..most]) {
                        Ok(0) => return,
                        Ok(length) => count -= length,
                        Err(Errno::INTR) => {}
                        Err(_) => return,
                    }
                }
            }
            Kind::Other => {}
        }
    }

    pub fn can_give_back(&self) -> bool {
        matches!(self.kind, Kind::File)
    }

    /// Undoes taking the last `count` bytes.
    pub fn give_back(&self, count: usize) {
        let _ = seek(&self.from, SeekFrom::Current(-(count as i64)));
    }

    fn wait(&self, at_most: Option<&Timespec>) -> rustix::io::Result<usize> {
        poll(&mut [PollFd::from_borrowed_fd(self.from.as_fd(), PollFlags::IN)], at_most)
    }
}

/// Whether there may be input: stdin is neither a terminal nor /dev/null.
pub fn is_piped() -> bool {
    let stdin = io::stdin();
    let Ok(stat) = fstat(stdin.as_fd()) else { return false };
    let null = || rustix::fs::stat("/dev/null").is_ok_and(|null| null.st_rdev == stat.st_rdev);
    !(rustix::termios::isatty(&stdin) || FileType::from_raw_mode(stat.st_mode).is_char_device() && null())
}

/// Whether data waits of which nothing was read yet. A file that was partly read belongs to a loop in the user's shell.
pub fn is_waiting() -> bool {
    let stdin = io::stdin();
    let Ok(stat) = fstat(stdin.as_fd()) else { return false };
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => stat.st_size > 0 && seek(stdin.as_fd(), SeekFrom::Current(0)) == Ok(0),
        FileType::Fifo | FileType::Socket => {
            let mut fds = [PollFd::new(&stdin, PollFlags::IN)];
            let now = Timespec { tv_sec: 0, tv_nsec: 0 };
            poll(&mut fds, Some(&now)).is_ok() && fds[0].revents().contains(PollFlags::IN)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek, Write};

    use super::*;

    #[test]
    fn peeking_at_stdin_consumes_only_the_bytes_taken() {
        let (mut reader, mut writer) = std::io::pipe().unwrap();
        let mut file = tempfile::tempfile().unwrap();
        writer.write_all(b"one\ntwo\n").unwrap();
        file.write_all(b"one\ntwo\n").unwrap();
        file.rewind().unwrap();
        drop(writer);
        for from in [OwnedFd::from(reader.try_clone().unwrap()), file.try_clone().unwrap().into()] {
            let peek = Peek::new(from);
            for _ in 0..2 {
                assert_eq!(peek.peek().unwrap(), b"one\ntwo\n");
            }
            peek.take(4);
            assert_eq!(peek.peek().unwrap(), b"two\n");
        }
        let mut left = (String::new(), String::new());
        reader.read_to_string(&mut left.0).unwrap();
        file.read_to_string(&mut left.1).unwrap();
        assert_eq!(left, ("two\n".to_owned(), "two\n".to_owned()));
        assert!(Peek::new(reader.into()).peek().unwrap().is_empty(), "its end");
    }
}
