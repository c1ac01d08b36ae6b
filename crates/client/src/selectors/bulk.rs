//! Changes many jobs concurrently, and summarizes the result.

use std::collections::BTreeMap;
use std::process::ExitCode;

use futures::stream::{self, StreamExt};
use proto::reason;

use crate::exit::{Failure, reports_json};
use crate::output::humanize::counted;
use crate::output::progress::{Progress, bar};

/// Calls at a time.
pub const MAX_CONCURRENT: usize = 64;

/// Returns what the changes did, and the exit code. A job that has ended in the meantime is no failure.
pub async fn change<J, T, F>(targets: Vec<J>, change: impl Fn(J) -> F) -> (Vec<T>, ExitCode)
where
    F: Future<Output = Result<T, Failure>>,
{
    let all = targets.len() as u64;
    let mut changes = stream::iter(targets).map(change).buffer_unordered(MAX_CONCURRENT);
    let (mut done, mut refusals, mut progress) = (Vec::new(), Refusals::default(), Progress::new());
    let (mut tried, mut ended) = (0, 0);
    while let Some(changed) = changes.next().await {
        tried += 1;
        progress.now_and_then(|| bar(tried, all, "jobs"));
        match changed {
            Ok(changed) => done.push(changed),
            Err(failure) if failure.reason == reason::ALREADY_ENDED.name => ended += 1,
            Err(failure) => refusals.add(failure),
        }
    }
    if ended > 0 {
        eprintln!("{} ended in the meantime.", counted(ended, "job"));
    }
    (done, refusals.report())
}

/// For each reason, the first refusal and the number of further ones.
#[derive(Default)]
struct Refusals(BTreeMap<String, (Failure, u32)>);

impl Refusals {
    fn add(&mut self, failure: Failure) {
        match self.0.get_mut(&failure.reason) {
            Some((_, more)) => *more += 1,
            None => {
                self.0.insert(failure.reason.clone(), (failure, 0));
            }
        }
    }

    /// Returns the exit code.
    fn report(self) -> ExitCode {
        let mut code = ExitCode::SUCCESS;
        for (mut failure, more) in self.0.into_values() {
            let mut others = (more > 0).then(|| format!("the same applies to {}", counted(more, "more job")));
            if let Some(others) = others.take_if(|_| reports_json()) {
                failure.message = format!("{}; {others}", failure.message);
            }
            let reported = failure.report();
            code = if code == ExitCode::SUCCESS { reported } else { code };
            others.iter().for_each(|others| eprintln!("ares: {others}."));
        }
        code
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::selectors::{JobRef, Target};

    #[tokio::test]
    async fn a_bulk_change_does_not_fail_on_jobs_that_have_already_ended() {
        let targets = |ids: std::ops::Range<u64>| ids.map(|id| Target::Job(JobRef::from_id(id))).collect::<Vec<_>>();
        let refuse = |target: Target| {
            let reason =
                if target == Target::Job(JobRef::from_id(3)) { reason::NOT_OWNER } else { reason::ALREADY_ENDED };
            std::future::ready(Err::<(), _>(Failure { reason: reason.name.to_owned(), ..Failure::new(5, "no") }))
        };
        assert_eq!(change(targets(1..3), refuse).await, (Vec::new(), ExitCode::SUCCESS));
        assert_eq!(change(targets(1..4), refuse).await, (Vec::new(), ExitCode::from(5)));
        let (done, code) = change(targets(0..200), |target| std::future::ready(Ok(target))).await;
        assert_eq!((done.len(), code), (200, ExitCode::SUCCESS));

        let mut refusals = Refusals::default();
        for reason in ["CONFLICT", "CONFLICT", "NOT_OWNER"] {
            refusals.add(Failure { reason: reason.to_owned(), ..Failure::new(5, "no") });
        }
        let counts: Vec<(&str, u32)> = refusals.0.iter().map(|(of, (_, more))| (of.as_str(), *more)).collect();
        assert_eq!(counts, [("CONFLICT", 1), ("NOT_OWNER", 0)]);
    }
}
