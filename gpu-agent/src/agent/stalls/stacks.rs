//! Appends the stacks of a rank's Python processes to its log.
//!
//! py-spy comes from the job's PATH and parses memory that the job controls. So it runs as a step: with the job's user,
//! namespaces and limits, and no added capability.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use proto::v1::step_call::What;
use proto::v1::{FromStep, StepCall, StepStart, ToStep};
use vocabulary::log_notice::STALL_TIMEOUT;

use crate::ipc::record::{self, PROC};
use crate::shim::stdio::output::Log;
use crate::shim::steps::{SOCKET, socket};
use crate::sys::kernel_text;

/// Per rank. Parents come first, so this omits data loaders before workers.
const MAX_PROCESSES: usize = 20;
/// Per process.
const MAX_DUMP_BYTES: usize = 64 << 10;
/// Per rank.
const DUMP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn dump(rank_dir: &Path, pids: &[i32]) {
    let deadline = Instant::now() + DUMP_TIMEOUT;
    for pid in pids.iter().filter_map(|pid| python_pid(*pid)).take(MAX_PROCESSES) {
        let stacks = py_spy(rank_dir, &pid, deadline);
        let text = match &stacks {
            Ok(stacks) => format!("\n[ares: stacks of process {pid} at the {STALL_TIMEOUT}]\n{stacks}"),
            Err(error) => format!("\n[ares: {STALL_TIMEOUT} reached; cannot save stacks with py-spy: {error}]\n"),
        };
        if let Ok(mut log) = Log::open(&rank_dir.join(record::LOG), 0) {
            log.take(text.as_bytes());
        }
        if stacks.is_err() {
            return;
        }
    }
}

/// The PID in the job's namespace, if the process is a Python interpreter.
fn python_pid(pid: i32) -> Option<String> {
    fs::read_link(format!("{PROC}/{pid}/exe")).ok()?.file_name()?.to_str()?.strip_prefix("python")?;
    let status = kernel_text::read(format!("{PROC}/{pid}/status")).ok()?;
    let pids = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    pids.split_ascii_whitespace().next_back().map(str::to_owned)
}

fn py_spy(rank_dir: &Path, pid: &str, deadline: Instant) -> io::Result<String> {
    let start = StepStart {
        argv: ["py-spy", "dump", "--nonblocking", "--pid", pid].map(str::to_owned).into(),
        ..Default::default()
    };
    let call = StepCall { what: Some(What::Start(start)), ..Default::default() };
    let step = socket::connect_to(rank_dir, SOCKET)?;
    socket::try_send(&step, &ToStep { call: Some(call), ..Default::default() })?;
    let mut output = Vec::new();
    while Instant::now() < deadline {
        let Some(message) = socket::try_receive::<FromStep>(&step)? else {
            std::thread::sleep(POLL_INTERVAL);
            continue;
        };
        output.extend(message.output.iter().chain(&message.errors));
        output.truncate(MAX_DUMP_BYTES);
        if message.number > 0 {
            let _ = socket::try_send(&step, &ToStep { seen: message.number, ..Default::default() });
        }
        match message.end {
            Some(end) if end.failure.is_empty() => return Ok(String::from_utf8_lossy(&output).into_owned()),
            Some(end) => return Err(io::Error::other(end.failure)),
            None => {}
        }
    }
    socket::try_send(&step, &ToStep { ends: true, ..Default::default() })?;
    Err(io::ErrorKind::TimedOut.into())
}
