//! A service by its name, where a command also takes a job.

use std::str::FromStr;
use std::time::Duration;

use proto::{Client, Error, v1};
use tonic::Code;

use super::pagination::each_page;
use super::syntax::JobSelector;
use crate::connect::calls::read_mode;
use crate::connect::shown_user;
use crate::exit::{Failure, NOT_FOUND, TIMED_OUT, UNAVAILABLE};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An ID or `last` is a job. A word that could name a service is one until [`Self::resolve`] has asked.
#[derive(Clone, Debug, PartialEq)]
pub enum JobOrService {
    Job(JobSelector),
    Service(ServiceName),
}

impl FromStr for JobOrService {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (text.parse::<JobSelector>(), text.parse()) {
            (Ok(job), _) if job.name().is_none() => Ok(Self::Job(job)),
            (_, Ok(service)) => Ok(Self::Service(service)),
            (job, Err(_)) => job.map(Self::Job),
        }
    }
}

impl JobOrService {
    /// A service takes precedence over the caller's job of the same name. Another user's service yields to an unfinished
    /// job, or anyone could divert the requests that are meant for that job.
    pub async fn resolve(self, client: &Client, stale: bool) -> Result<Self, Failure> {
        let Self::Service(name) = &self else { return Ok(self) };
        match (name.fetch(client, stale).await, name.0.parse::<JobSelector>()) {
            (Err(Failure { code: NOT_FOUND, .. }), Ok(job)) => match job.resolve_alias(client).await {
                Err(Failure { code: NOT_FOUND, .. }) => Err(Failure::new(
                    NOT_FOUND,
                    format!("there is no service {name}, and you have no job with that name"),
                )
                .advise("ares service list shows all services, and ares queue --me --all your jobs")),
                job => job.map(Self::Job),
            },
            (Ok(service), Ok(job)) if yields_to_job(client, name, &service.user, stale).await? => {
                job.resolve_alias(client).await.map(Self::Job)
            }
            (service, _) => service.map(|_| self),
        }
    }
}

async fn yields_to_job(client: &Client, name: &ServiceName, owner: &str, stale: bool) -> Result<bool, Failure> {
    let me = shown_user(client).await?;
    if owner == me {
        return Ok(false);
    }
    let filter = v1::JobFilter { users: vec![me], names: vec![name.0.clone()], whole: true, ..Default::default() };
    let request =
        v1::ListJobsRequest { read: read_mode(stale), brief: true, filter: Some(filter), ..Default::default() };
    let mut has_job = false;
    each_page(client, request, |page| {
        has_job = page.iter().any(|job| job.service.is_empty());
        !has_job
    })
    .await?;
    Ok(has_job)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceName(pub String);

impl FromStr for ServiceName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '-' | '_' | '.');
        if !text.starts_with(|c: char| c.is_ascii_lowercase()) || !text.chars().all(is_allowed) {
            return Err("a service's name starts with a letter, and has only a-z, 0-9, '-', '_' and '.'");
        }
        Ok(Self(text.to_owned()))
    }
}

impl std::fmt::Display for ServiceName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl ServiceName {
    pub async fn fetch(&self, client: &Client, stale: bool) -> Result<v1::Service, Failure> {
        let request = v1::ListServicesRequest { read: read_mode(stale), name: self.0.clone() };
        let service = match client.list_services(request).await {
            Ok(mut reply) => reply.services.pop(),
            Err(Error::Refused { code: Code::NotFound, .. }) => None,
            Err(error) => return Err(error.into()),
        };
        service.ok_or_else(|| self.not_found())
    }

    pub fn not_found(&self) -> Failure {
        Failure::new(NOT_FOUND, format!("there is no service {self}")).advise("ares service list shows all services")
    }

    /// The service after a short delay, or `None` once it has been removed. Waits out an outage of the cluster.
    pub async fn poll(&self, client: &Client) -> Result<Option<v1::Service>, Failure> {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            match self.fetch(client, false).await {
                Err(Failure { code: UNAVAILABLE | TIMED_OUT, .. }) => {}
                Err(Failure { code: NOT_FOUND, .. }) => return Ok(None),
                result => return result.map(Some),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_parse_as_jobs_and_lowercase_names_as_services() {
        let parse = |text: &str| text.parse::<JobOrService>();
        for text in ["17", "17_5", "last", "last_2", "last_2-4", "munich/17", "40-60", "Qwen", "7b"] {
            assert_eq!(parse(text), text.parse().map(JobOrService::Job), "{text}");
        }
        for text in ["qwen", "qwen2.5-7b", "latest", "x_1-3"] {
            assert_eq!(parse(text), Ok(JobOrService::Service(ServiceName(text.to_owned()))));
        }
        for text in ["", "17_", "17_9-3"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
