//! A rank's command, made ready by its shim. The rank's process then needs nothing but system calls, and gives up wherever more would have to
//! be done or said.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::io::{Cursor, Write};
use std::os::unix::ffi::OsStrExt;
use std::ptr::null;

use nix::libc::{self, c_char};
use rustix::fs::{FileType, Mode, OFlags, open, stat};
use rustix::process::chdir;

use crate::shim::command::{LINE, ends_in_return};
use crate::shim::place;
use crate::shim::record::Spec;

pub(in crate::shim) struct Command {
    /// The arguments and variables, each with a NUL behind it. The two lists point into it.
    _words: Vec<u8>,
    argv: Vec<*const c_char>,
    env: Vec<*const c_char>,
    program: String,
    /// The value of PATH.
    path: String,
    /// The job's directory with its inode, 0 = any; `None` = it starts in the attempt's own.
    cwd: Option<(CString, u64)>,
    /// Those of an activated environment, which are in `path`.
    dirs: Vec<CString>,
}

impl Command {
    /// `None` = it can't be executed as it is.
    pub(in crate::shim) fn of(spec: &Spec) -> Option<Self> {
        let (mut env, mut dirs) = (Cow::Borrowed(&spec.env[..]), Vec::new());
        if place::is_activated(&env) {
            let mut all: BTreeMap<String, String> = spec.env.iter().cloned().collect();
            let is_here = |dir: &str| CString::new(dir).map(|dir| dirs.push(dir)).is_ok();
            place::settle_by(&mut all, is_here).is_none().then_some(())?;
            env = all.into_iter().collect();
        }
        let arguments = spec.argv.iter().map(|word| [word, "", ""]);
        let (mut words, mut starts) = (Vec::new(), Vec::new());
        for parts in arguments.chain(env.iter().map(|(name, value)| [name, "=", value])) {
            starts.push(words.len());
            parts.iter().for_each(|part| words.extend_from_slice(part.as_bytes()));
            (!words[*starts.last()?..].contains(&0)).then_some(())?;
            words.push(0);
        }
        let list = |starts: &[usize]| starts.iter().map(|at| words[*at..].as_ptr().cast()).chain([null()]).collect();
        let (of_argv, of_env) = starts.split_at(spec.argv.len());
        let cwd = match spec.own_cwd {
            true => None,
            false => Some((CString::new(spec.cwd.as_os_str().as_bytes()).ok()?, spec.cwd_inode)),
        };
        Some(Self {
            argv: list(of_argv),
            env: list(of_env),
            _words: words,
            program: spec.argv.first()?.clone(),
            path: env.iter().find(|(name, _)| name == "PATH").map(|(_, value)| value.clone()).unwrap_or_default(),
            cwd,
            dirs,
        })
    }

    /// Enters the job's directory, and writes the program's path into `room`. `None` = this machine is not as the job expects it.
    pub(super) fn find<'a>(&self, room: &'a mut [u8]) -> Option<&'a CStr> {
        if let Some((cwd, inode)) = &self.cwd {
            chdir(cwd.as_c_str()).ok()?;
            (*inode == 0 || stat(c".").ok()?.st_ino == *inode).then_some(())?;
        }
        self.dirs.iter().all(|dir| is(dir, FileType::Directory)).then_some(())?;
        let mut dirs = if self.program.contains('/') { "" } else { &self.path }.split(':');
        let dir = dirs.find(|dir| self.within(dir, room).is_some_and(|path| is(path, FileType::RegularFile)))?;
        self.within(dir, room).filter(|path| !has_windows_line_end(path))
    }

    /// The program's path, if it lies in that directory of PATH.
    fn within<'a>(&self, dir: &str, room: &'a mut [u8]) -> Option<&'a CStr> {
        let slash = if dir.is_empty() || dir.ends_with('/') { "" } else { "/" };
        let mut path = Cursor::new(&mut *room);
        [dir, slash, &self.program, "\0"].iter().try_for_each(|part| path.write_all(part.as_bytes())).ok()?;
        CStr::from_bytes_until_nul(room).ok()
    }

    /// Returns only on failure.
    pub(super) fn execute(&self, path: &CStr) {
        // SAFETY: both lists end in a null pointer, and point to texts that end in NUL.
        unsafe { libc::execve(path.as_ptr(), self.argv.as_ptr(), self.env.as_ptr()) };
    }
}

fn is(path: &CStr, kind: FileType) -> bool {
    stat(path).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == kind)
}

fn has_windows_line_end(path: &CStr) -> bool {
    let mut start = [0; LINE];
    let read =
        open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).and_then(|file| rustix::io::read(file, &mut start));
    start[..read.unwrap_or(0)].split(|byte| *byte == b'\n').next().is_some_and(ends_in_return)
}
