//! `ares ssh-proxy`: the `ProxyCommand`, which connects its stdin and stdout to an SSH server in the job.

use job_runtime::steps::KEEP_BACKGROUND;
use proto::v1::StepStart;
use proto::v1::step_call::What;

use super::key;
use crate::agents::steps::{conclude, run_session, running};
use crate::connect::follow::Follower;
use crate::connect::{client, runtime};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::process::signals::Signals;
use crate::process::terminal::Console;
use crate::selectors::JobRef;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// JOB.DOMAIN or JOB.RANK.DOMAIN
    host: String,
}

pub fn run(Args { host }: Args, global: Global) -> Outcome {
    let invalid =
        || Failure::usage(format!("host {host:?} does not identify a job")).advise("use JOB.ares or JOB.RANK.ares");
    let (job, rank) = match host.split('.').collect::<Vec<_>>()[..] {
        [job, _] => (job, 0),
        [job, rank, _] => (job, rank.parse().map_err(|_| invalid())?),
        _ => return Err(invalid()),
    };
    let job: JobRef = job.parse().map_err(Failure::usage)?;
    let start = StepStart {
        argv: ["/bin/sh", "-c", include_str!("sshd.sh"), "ares-sshd", &key::public_key()?].map(str::to_owned).into(),
        env: [(KEEP_BACKGROUND.to_owned(), "1".to_owned())].into(),
        ..Default::default()
    };
    let follower = Follower::new(&client(&global)?, &global);
    runtime()?.block_on(async {
        let job_id = job.resolve(&follower.client).await?;
        let source = running(&follower, job_id, rank).await?;
        let attempt = (job_id, source.token);
        let mut console = Console::new(false, Some(Signals::unless_nohup()?));
        let end = run_session(&follower, source, rank, What::Start(start), &mut console).await?;
        conclude(&follower, end, attempt, rank).await
    })
}
