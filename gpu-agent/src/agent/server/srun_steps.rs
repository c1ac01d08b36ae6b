//! Answers the requests that concern a job's processes as a whole: signals, and the numbers and records of srun's steps.

use std::io;
use std::ops::Range;
use std::process::Stdio;
use std::time::Duration;

use job_runtime::steps::shim_socket::ShimSocket;
use nix::sys::signal::Signal;
use proto::v1::signal_request::Target;
use proto::v1::{self, SignalRequest};
use proto::{error, reason};
use tokio::task::{block_in_place, spawn_blocking};
use tonic::Status;

use super::logs::{NodeService, has_ended, missing};
use crate::clock::wall_ms;
use crate::ipc::control_page::{ControlPage, Phase};
use crate::ipc::record::{self, ExitRecord};
use crate::ipc::step_record::{StepRecord, StepUsage};
use crate::shim::graceful_stop::on_request::{Order, SIGNAL_FLAG};

/// Only a process that hangs in the kernel makes a delivery take this long.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(30);

impl NodeService {
    /// Returns how many processes got the signal.
    pub(super) async fn send_signal(&self, token: u64, request: SignalRequest) -> Result<u32, Status> {
        let SignalRequest { number, target, srun_step } = request;
        let signal = i32::try_from(number).ok().filter(|number| Signal::try_from(*number).is_ok());
        let Some(signal) = signal.filter(|_| Target::try_from(target).is_ok()) else {
            return Err(error::refusal(
                reason::INVALID_ARGUMENT,
                format!("unknown signal {number} or target {target}"),
            ));
        };
        let shims = block_in_place(|| {
            let dirs = self.ranks(token)?.map(|rank| self.attempts.rank_dir(token, rank));
            let running = dirs.filter(|dir| !has_ended(dir));
            Ok::<_, Status>(running.filter_map(|dir| record::Pid::read(&dir).ok()).collect())
        })?;
        let mut command = self.attempts.workers().shim_command();
        command
            .arg(SIGNAL_FLAG)
            .arg(serde_json::to_string(&Order { signal, target, srun_step, shims }).map_err(io::Error::from)?);
        let output =
            tokio::time::timeout(SIGNAL_TIMEOUT, spawn_blocking(move || command.stdin(Stdio::null()).output()));
        let hung = |_| Status::aborted("a process of the job hangs, so the signal may not have been delivered");
        let output = output.await.map_err(hung)?.map_err(io::Error::other)??;
        let count = String::from_utf8_lossy(&output.stdout).trim().parse();
        count
            .map_err(|_| Status::aborted(format!("cannot send it: {}", String::from_utf8_lossy(&output.stderr).trim())))
    }

    /// The counter is a file of the job's user, so a process of that user takes the number.
    pub(super) async fn next_srun_step(&self, token: u64, rank: u32) -> Result<u32, Status> {
        let dir = self.attempts.rank_dir(token, rank);
        let phase = block_in_place(|| ControlPage::open(&dir.join(record::CONTROL)).map(|page| page.phase()));
        if !phase.is_ok_and(|phase| matches!(phase, Phase::Started | Phase::Ended)) {
            return Err(Status::unavailable(format!("attempt {token} has not started yet")));
        }
        let ask =
            move || ShimSocket::find(&dir).ok_or(io::ErrorKind::Unsupported.into()).and_then(|shim| shim.next_step());
        let number = spawn_blocking(ask).await.map_err(io::Error::other)?;
        number.map_err(|error: io::Error| error::refusal(reason::CONFLICT, format!("cannot number the step: {error}")))
    }

    /// Blocks while it reads files.
    pub(super) fn srun_steps(&self, token: u64) -> Result<Vec<v1::SrunStep>, Status> {
        let (mut steps, skew) = (Vec::new(), self.clock_skew());
        for rank in self.ranks(token)? {
            let dir = self.attempts.rank_dir(token, rank);
            let exit_record = ExitRecord::read(&dir).ok().flatten();
            let rank_ended_ms = exit_record.map(|exit| exit.wall_ms).or_else(|| has_ended(&dir).then(wall_ms));
            for mut step in StepRecord::list(&dir) {
                // A step without an end of its own was killed with the rank.
                if let Some(ended_ms) = rank_ended_ms.filter(|_| step.ended_ms == 0) {
                    (step.ended_ms, step.exit.code, step.exit.signal) = (ended_ms, 0, Signal::SIGKILL as u32);
                }
                let StepUsage { tasks, user_cpu_ms, system_cpu_ms, total_mem_mib, max_mem_mib, max_mem_task } =
                    step.usage;
                steps.push(v1::SrunStep {
                    number: step.number,
                    name: step.name,
                    tasks: step.tasks,
                    started_unix_ms: skew.correct(step.started_ms),
                    ended_unix_ms: skew.correct(step.ended_ms),
                    exit: Some(v1::Exit { code: step.exit.code, signal: step.exit.signal }),
                    cores: step.size.cores,
                    gpus: step.size.gpus,
                    limit_ms: step.size.limit_ms,
                    usage: Some(v1::SrunStepUsage {
                        tasks,
                        user_cpu_ms,
                        system_cpu_ms,
                        total_mem_mib,
                        max_mem_mib,
                        max_mem_task,
                    }),
                });
            }
        }
        Ok(steps)
    }

    /// The attempt's ranks on this node.
    fn ranks(&self, token: u64) -> Result<Range<u32>, Status> {
        let live = self.attempts.read_record(token).map_err(|_| missing(&self.attempts, token))?.live;
        Ok(live.first_rank..live.first_rank + live.ranks)
    }
}
