//! Shell builtins, and a script's shebang line.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

/// How many bytes of a script's first line the kernel reads.
const MAX_SHEBANG_BYTES: u64 = 256;

/// Commands that exist only inside a shell.
const SHELL_BUILTINS: [&str; 25] = [
    ".", "alias", "bg", "cd", "declare", "eval", "exec", "export", "for", "function", "if", "let", "local", "module",
    "popd", "pushd", "read", "set", "shopt", "source", "trap", "ulimit", "umask", "unset", "while",
];

pub fn is_shell_builtin(program: &str) -> bool {
    SHELL_BUILTINS.contains(&program)
}

/// The first line without its line end, as far as the kernel reads it.
pub fn first_line(path: &Path) -> Option<Vec<u8>> {
    let is_file = fs::metadata(path).is_ok_and(|meta| meta.is_file());
    let mut start = Vec::with_capacity(MAX_SHEBANG_BYTES as usize);
    File::open(path).ok().filter(|_| is_file)?.take(MAX_SHEBANG_BYTES).read_to_end(&mut start).ok()?;
    start.split(|byte| *byte == b'\n').next().map(<[u8]>::to_vec)
}

/// Whether a script's first line has a Windows line end.
pub fn has_crlf(line: &[u8]) -> bool {
    line.starts_with(b"#!") && line.ends_with(b"\r")
}
