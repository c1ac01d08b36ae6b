//! Calls of commands that follow a job. Since the job goes on while the control plane is down, the command waits for
//! the cluster without limit once it has answered, unless the user gave a timeout.

use std::cell::Cell;
use std::time::{Duration, Instant};

use proto::{Client, Error, Patience, reason, v1};
use tokio_stream::StreamExt;

use super::calls::known;
use super::numeric_variable;
use crate::exit::Failure;
use crate::global::Global;

/// Longer than any job.
pub(super) const UNLIMITED_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 86_400);
/// Delay before an outage is reported.
const NOTICE_DELAY: Duration = Duration::from_secs(10);
const ADOPTION_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub struct Follower {
    pub client: Client,
    /// The timeouts after the cluster's first response.
    then: Patience,
    answered: Cell<bool>,
}

impl Follower {
    pub fn new(client: &Client, global: &Global) -> Self {
        let then = match global.timeout {
            Some(_) => client.patience,
            None => Patience { call: UNLIMITED_TIMEOUT, ..client.patience },
        };
        Self { client: client.clone(), then, answered: Cell::new(false) }
    }

    /// Notes that the cluster has answered another call.
    pub fn answered(self) -> Self {
        self.answered.set(true);
        self
    }

    /// How long to wait out an outage: the user's timeout, or practically forever.
    pub fn outage_timeout(&self) -> Duration {
        self.then.call
    }

    /// Makes a call about this job.
    pub async fn call<T>(&self, job_id: u64, call: impl AsyncFn(Client) -> Result<T, Error>) -> Result<T, Error> {
        let client = match self.answered.get() {
            true => self.client.with_patience(self.then),
            false => self.client.clone(),
        };
        let began = Instant::now();
        let calling = async {
            loop {
                let answer = call(client.clone()).await;
                // For a job that was running, the outage lasts until the restore is confirmed.
                let is_held = answer.as_ref().is_err_and(|error| error.reason() == reason::RESTORE_UNCONFIRMED.name);
                if !is_held || !self.answered.get() || began.elapsed() >= self.then.call {
                    return answer;
                }
                tokio::time::sleep(ADOPTION_POLL_INTERVAL).await;
            }
        };
        tokio::pin!(calling);
        let answer = tokio::select! {
            answer = &mut calling => answer,
            () = tokio::time::sleep(NOTICE_DELAY) => {
                if self.answered.get() {
                    eprintln!("The cluster is not responding; job {job_id} continues meanwhile. Waiting for the cluster.");
                }
                calling.await
            }
        };
        if matches!(&answer, Ok(_) | Err(Error::Refused { .. })) {
            self.answered.set(true);
        }
        answer
    }
}

/// Reads a job. Within that job, waits until the cluster knows the caller's attempt, which takes time after a restore.
pub async fn adopted_job(client: &Client, job_id: u64) -> Result<v1::Job, Error> {
    let own_token = numeric_variable("ARES_LEASE").filter(|_| numeric_variable("ARES_JOB_ID") == Some(job_id));
    let began = Instant::now();
    loop {
        let job = client.get_job(v1::GetJobRequest::of(job_id)).await?;
        if own_token.is_none_or(|token| knows_attempt(&job, token)) || began.elapsed() >= client.patience.call {
            return Ok(job);
        }
        tokio::time::sleep(ADOPTION_POLL_INTERVAL).await;
    }
}

/// Whether the attempt with this token is live, closed or superseded, and so needs no adoption.
fn knows_attempt(job: &v1::Job, token: u64) -> bool {
    job.result.is_some() || job.token >= token || job.attempts.iter().any(|attempt| attempt.token >= token)
}

/// Follows the job through leader changes until it has ended. `output`: the caller will read its output.
pub async fn until_ended(follower: &Follower, job_id: u64, output: bool) -> Result<v1::Job, Failure> {
    seen_until_ended(follower, v1::WatchJobRequest::of(job_id, output), |_| {}).await
}

/// The same; `see` gets the job after each change before its end.
pub async fn seen_until_ended(
    follower: &Follower,
    request: v1::WatchJobRequest,
    mut see: impl FnMut(&v1::Job),
) -> Result<v1::Job, Failure> {
    let job_id = request.job_id;
    loop {
        let watch = async |client: Client| client.watch_job(request).await;
        let mut stream = follower.call(job_id, watch).await.map_err(|error| known(error, job_id))?;
        while let Some(Ok(job)) = stream.next().await {
            if job.result.is_some() {
                return Ok(job);
            }
            see(&job);
        }
        // The replica failed or the stream was cut: the next call may reach another replica.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[cfg(test)]
mod tests {
    use clap::{Arg, Args, Command, FromArgMatches};
    use proto::Identity;

    use super::*;

    /// Whether a call outlasts the client's timeout while no replica responds.
    async fn goes_on(args: &[&str], answered: bool) -> bool {
        let parser = Global::augment_args(Command::new("ares")).subcommand(Command::new("wait").arg(Arg::new("job")));
        let global = Global::from_arg_matches(&parser.get_matches_from(args)).unwrap();
        let timeouts = Patience { call: Duration::from_millis(100), attempt: Duration::from_millis(100) };
        let client = Client::new(vec!["127.0.0.1:1".to_owned()], Identity::default()).with_patience(timeouts);
        let follower = Follower::new(&client, &global);
        let follower = if answered { follower.answered() } else { follower };
        let call = follower.call(1, async |client| client.get_job(proto::v1::GetJobRequest::default()).await);
        tokio::time::timeout(Duration::from_millis(1_000), call).await.is_err()
    }

    #[test]
    fn a_job_recognizes_the_tokens_of_its_current_and_past_attempts() {
        let requeued = v1::Job { attempts: vec![v1::Attempt { token: 7, ..Default::default() }], ..Default::default() };
        assert_eq!([6, 7, 8].map(|token| knows_attempt(&requeued, token)), [true, true, false]);
        assert!(knows_attempt(&v1::Job { token: 8, ..requeued }, 8));
    }

    #[tokio::test]
    async fn a_client_retries_forever_after_first_contact_unless_given_a_timeout() {
        // In the environment of the tests it would count as a given timeout.
        assert!(std::env::var_os("ARES_TIMEOUT").is_none());
        assert!(goes_on(&["ares", "wait", "1"], true).await);
        assert!(!goes_on(&["ares", "wait", "1"], false).await, "perhaps there is none");
        assert!(!goes_on(&["ares", "wait", "1", "--timeout", "15"], true).await, "a time was given");
    }
}
