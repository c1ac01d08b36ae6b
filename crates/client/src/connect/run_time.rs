//! When the newest attempt of a job started, and how long it has run.

pub use api_model::view::Clock;
use api_model::view::Ran;
use proto::{Client, v1};

pub async fn attempt_times(client: &Client, job: &v1::Job) -> Option<Ran> {
    match &job.result {
        Some(_) => Ran::of_ended(job),
        None => Clock::ask(client).await?.ran(job),
    }
}
