//! Opens a rank's batch script and output files: in its own process, before it enters a container.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, StatVfsMountFlags, access, fstatvfs};
use rustix::io::{FdFlags, fcntl_setfd};

use super::redirect::hand_over;
use crate::ipc::record::{Attachments, Sink};

/// Bytes of a script in which the kernel looks for its interpreter.
const MAX_SHEBANG_BYTES: usize = 256;

/// Opens the script, if there is one. Call it before the rank takes on the rights of its user, who may be barred from a
/// directory above it.
pub fn open(attached: &Attachments) -> io::Result<Option<File>> {
    if attached.script.as_os_str().is_empty() { Ok(None) } else { File::open(&attached.script).map(Some) }
}

/// The name by which the rank can execute its command: a script's path, or where its user can't reach that, the open
/// file.
pub fn program(script: Option<&File>, path: &CStr) -> CString {
    match script {
        Some(script) if access(path, Access::READ_OK).is_err() => {
            // The interpreter opens it by this name.
            let _ = fcntl_setfd(script, FdFlags::empty());
            CString::new(format!("/proc/self/fd/{}", script.as_raw_fd())).unwrap_or_else(|_| path.to_owned())
        }
        _ => path.to_owned(),
    }
}

/// Builds the interpreter command that the kernel would run, for a script on a `noexec` file system. `argv` is the
/// script's own.
pub fn by_interpreter(script: &File, program: &CStr, argv: &[CString]) -> Option<Vec<CString>> {
    fstatvfs(script).ok().filter(|disk| disk.f_flag.contains(StatVfsMountFlags::NOEXEC))?;
    let mut start = [0; MAX_SHEBANG_BYTES];
    let length = script.read_at(&mut start, 0).ok()?;
    let line = start[..length].split(|byte| *byte == b'\n').next()?;
    let named = line.strip_prefix(b"#!").unwrap_or(b"/bin/sh").trim_ascii();
    // Everything after the interpreter's name is one argument.
    let words = named.splitn(2, u8::is_ascii_whitespace).map(|word| CString::new(word.trim_ascii()).ok());
    words.chain([Some(program.to_owned())]).chain(argv.iter().skip(1).cloned().map(Some)).collect()
}

/// Pipes through which the shim writes to the user's output files.
#[derive(Default)]
pub struct Sinks {
    stdout: Option<OwnedFd>,
    stderr: Option<OwnedFd>,
}

impl Sinks {
    /// Opens the files with the caller's privileges, passes them to the shim, and notes their paths in the log. The error
    /// has the path that cannot be written.
    pub fn open(attached: &Attachments, socket: &OwnedFd) -> Result<Self, (PathBuf, io::Error)> {
        let Attachments { stdout, stderr, .. } = attached;
        let is_one = stdout == stderr;
        let what = if is_one { "output" } else { "stdout" };
        let out = stdout.as_ref().map(|sink| opened(sink, socket, what)).transpose()?;
        let err = match is_one {
            true => out.as_ref().and_then(|pipe| pipe.try_clone().ok()),
            false => stderr.as_ref().map(|sink| opened(sink, socket, "stderr")).transpose()?,
        };
        Ok(Self { stdout: out, stderr: err })
    }

    /// Redirects stdout and stderr to the pipes.
    pub fn take_output(&self) {
        if let Some(pipe) = &self.stdout {
            let _ = rustix::stdio::dup2_stdout(pipe);
        }
        if let Some(pipe) = &self.stderr {
            let _ = rustix::stdio::dup2_stderr(pipe);
        }
    }
}

/// Opens one output file. `what` names the stream in the log notice.
fn opened(sink: &Sink, socket: &OwnedFd, what: &str) -> Result<OwnedFd, (PathBuf, io::Error)> {
    let pipe = create(sink).and_then(|file| hand_over(socket, &file, &sink.path));
    let pipe = pipe.map_err(|error| (sink.path.clone(), error))?;
    let notice = format!("{}{}\n", vocabulary::log_notice::output_file_prefix(what), sink.path.display());
    let _ = rustix::io::write(rustix::stdio::stderr(), notice.as_bytes());
    Ok(pipe)
}

fn create(sink: &Sink) -> io::Result<File> {
    std::fs::create_dir_all(sink.path.parent().unwrap_or(Path::new("/")))?;
    let file = File::options().create(true).append(true).open(&sink.path)?;
    if sink.replaces && file.metadata()?.is_file() {
        file.set_len(0)?;
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn an_output_file_is_created_with_its_parents_and_truncated_on_request() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b/17.out");
        for (replaces, wanted) in [(true, "x"), (false, "xx"), (true, "x")] {
            let mut file = create(&Sink { path: path.clone(), replaces }).unwrap();
            file.write_all(b"x").unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), wanted);
        }
        assert!(create(&Sink { path: "/dev/null".into(), replaces: true }).is_ok());
        assert!(create(&Sink { path: dir.path().to_owned(), replaces: false }).is_err());
    }
}
