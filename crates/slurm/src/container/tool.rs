//! Runs the node's programs for images and containers.

use std::io;
use std::process::{Command, Stdio};

use crate::node_process::{context, end_with_parent};

/// Runs a tool, which must exit with one of these codes.
pub fn run(command: &mut Command, success: &[i32]) -> io::Result<()> {
    output(command.stdout(Stdio::null()), success).map(drop)
}

/// Like [`run`], but returns its standard output.
pub fn output(command: &mut Command, success: &[i32]) -> io::Result<Vec<u8>> {
    let tool = command.get_program().display().to_string();
    let output = end_with_parent(command).stdin(Stdio::null()).output();
    let output = output.map_err(context(format!("cannot run {tool}, which the node needs for this container")))?;
    if output.status.code().is_some_and(|code| success.contains(&code)) {
        return Ok(output.stdout);
    }
    let message = String::from_utf8_lossy(&output.stderr).trim().replace(char::is_control, " ");
    // The tools have no exit code for a full disk.
    let is_full = message.to_lowercase().contains("no space left on device");
    let kind = if is_full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
    Err(io::Error::new(kind, format!("{tool} failed ({}): {message}", output.status)))
}
