//! A job that only holds nodes, for the steps that salloc and srun start from outside.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};
use std::time::Duration;

use client::agents::step_access::StepAccess;
use client::agents::steps::exec_command;
use client::connect::follow::Follower;
use client::connect::{client, runtime};
use client::global::Global;
use client::messages::outcome::ending;
use client::messages::pending_reason;
use job_runtime::steps::STANDS_IN;
use proto::{Client, v1};
use tokio_stream::StreamExt;
use vocabulary::JobState;

use crate::error::SlurmError;
use crate::query::lookup;

/// The script of srun's own job. Through a named pipe it hears one byte when srun is there, and the tasks' exit code when they
/// have ended. If srun is gone, so is the other end of the pipe.
pub const HOLDS: &str = r#"#!/bin/sh
# This script holds the job's machines while srun runs its tasks there.
pipe=$ARES_ATTEMPT_DIR/work/.srun-pipe
[ -d "${pipe%/*}" ] || mkdir -p "${pipe%/*}"
[ -p "$pipe" ] || mkfifo "$pipe" 2>/dev/null
exec 4<>"$pipe"
timeout 60 dd bs=1 count=1 <&4 >/dev/null 2>&1 || { echo "srun has left before its job began."; exit 1; }
exec 3<"$pipe" 4<&-
read -r code <&3 || echo "srun has left before its tasks had ended."
rm -f "$pipe"
exit "${code:-1}"
"#;
/// The script that writes to that pipe.
const TELLS: &str = r#"pipe=$ARES_ATTEMPT_DIR/work/.srun-pipe
[ -p "$pipe" ] || { mkdir -p "${pipe%/*}" && mkfifo "$pipe"; }
exec cat >"$pipe""#;

/// Keeps a job that runs [`HOLDS`] from ending.
pub struct Holder(Child);

impl Holder {
    pub fn keep(job_id: u64, access: &StepAccess) -> io::Result<Self> {
        let mut command = exec_command(job_id, 0);
        access.hand_to(&mut command, 0);
        // Ctrl-C is for the tasks.
        command.args(["--", "sh", "-c", TELLS]).process_group(0);
        // It waits out an outage, as the tasks do.
        command.env(STANDS_IN, "1");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        child.stdin.as_mut().map_or(Ok(()), |pipe| pipe.write_all(b"."))?;
        Ok(Self(child))
    }

    /// The job ends with this code, unless it has ended already.
    pub fn end(mut self, code: u8) {
        if let Some(mut pipe) = self.0.stdin.take() {
            let _ = writeln!(pipe, "{code}");
        }
    }
}

impl Drop for Holder {
    /// Without a code to deliver, the process would only go on waiting for the cluster after srun has failed.
    fn drop(&mut self) {
        if self.0.stdin.is_some() {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }
}

pub fn running_job(job_id: u64, global: &Global) -> Result<v1::Job, SlurmError> {
    let job = runtime()?.block_on(lookup::job(&client(global)?, job_id))?.filter(|job| !job.parts.is_empty());
    job.ok_or_else(|| SlurmError::new(format!("Unable to confirm allocation for job {job_id}: it is not running")))
}

/// Waits until the job has its nodes. Calls `on_delay` with the reason, if known, unless it starts promptly.
pub async fn granted(
    follower: &Follower,
    job_id: u64,
    on_delay: impl FnOnce(Option<String>),
) -> Result<v1::Job, SlurmError> {
    let mut started = std::pin::pin!(until(follower, job_id, |job| job.state == JobState::Running));
    let job = match tokio::time::timeout(Duration::from_secs(2), &mut started).await {
        Ok(job) => job?,
        Err(_) => {
            let job = lookup::job(&follower.client, job_id).await.ok().flatten();
            on_delay(job.as_ref().and_then(pending_reason::line));
            started.await?
        }
    };
    match ending(&job) {
        Some((how, _)) => Err(SlurmError::new(format!("Job allocation {job_id} has been revoked: {how}"))),
        None => Ok(job),
    }
}

/// Waits until the job satisfies the predicate or has ended.
pub async fn until(follower: &Follower, job_id: u64, is_so: impl Fn(&v1::Job) -> bool) -> Result<v1::Job, SlurmError> {
    loop {
        let watch = async |client: Client| client.watch_job(v1::WatchJobRequest::of(job_id, false)).await;
        let mut updates = follower.call(job_id, watch).await?;
        while let Some(Ok(job)) = updates.next().await {
            if job.result.is_some() || is_so(&job) {
                return Ok(job);
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
