//! `--after`: the jobs after whose end or start a job starts.

use api_model::request::Dependency;
use proto::{Client, v1};

use crate::exit::{Failure, NOT_FOUND};
use crate::selectors::{JobSelector, ResolvedJobs, Target};
use crate::values::duration_ms;

const OPTION: &str = "--after";

/// One dependency argument: its jobs and its condition.
#[derive(Debug)]
struct DependencySelector {
    kind: String,
    jobs: JobSelector,
    delay_ms: u64,
}

impl DependencySelector {
    fn with_id(&self, job_id: u64) -> v1::After {
        v1::After { kind: self.kind.clone(), job_id, delay_ms: self.delay_ms }
    }
}

/// `afterok:12:13,after:14+5`; the option may be repeated. What is no job's id, such as `17_5`, `40-60` or `last`, stands for
/// one job until [`resolve_ids`] has asked the cluster.
pub fn parse(given: &[String]) -> Result<Vec<v1::After>, Failure> {
    Ok(parse_selectors(OPTION, given)?.iter().map(|some| some.with_id(some.jobs.ids().first)).collect())
}

/// Refuses what [`parse`] would, as a value of `option`.
pub fn check(option: &str, given: &[String]) -> Result<(), Failure> {
    parse_selectors(option, given).map(drop)
}

/// Like [`parse`], with all selectors resolved; `None` if all are already IDs.
pub async fn resolve_ids(client: &Client, given: &[String]) -> Result<Option<Vec<v1::After>>, Failure> {
    let parents = parse_selectors(OPTION, given)?;
    if parents.iter().all(|some| some.jobs.is_id()) {
        return Ok(None);
    }
    let mut known = Vec::new();
    for some in &parents {
        let DependencySelector { kind, jobs, .. } = some;
        let found = ResolvedJobs::named(client, std::slice::from_ref(jobs), true).await?;
        found.left_out().iter().for_each(|others| eprintln!("{others}"));
        if found.targets.is_empty() {
            let what = format!("--after {kind}:{jobs}: you have no such job");
            return Err(Failure::new(NOT_FOUND, what).advise("ares queue --me --all lists yours"));
        }
        for target in found.targets {
            let ids = match target {
                Target::Job(job) => vec![job.resolve(client).await?],
                Target::Tasks(some) => some.ids(client).await?,
            };
            known.extend(ids.into_iter().map(|job_id| some.with_id(job_id)));
        }
    }
    Ok(Some(known))
}

/// Whether a word stands for other jobs as time passes, as `last`, a name and a range of IDs do.
pub fn has_aliases(given: &[String]) -> bool {
    let is_alias = |jobs: &JobSelector| jobs.ids().first == 0 || matches!(jobs, JobSelector::Span(..));
    parse_selectors(OPTION, given).is_ok_and(|parents| parents.iter().any(|some| is_alias(&some.jobs)))
}

fn parse_selectors(option: &str, given: &[String]) -> Result<Vec<DependencySelector>, Failure> {
    let mut parents = Vec::new();
    for text in given {
        let mut words = text.split(':');
        let kind = words.next().unwrap_or_default();
        if kind == "singleton" {
            let advice = "use afterany:last, or submit it with sbatch";
            return Err(Failure::usage(format!("{option} does not support {text:?}")).advise(advice));
        }
        let is_known = Dependency::KINDS.contains(&kind);
        let mut named = Vec::new();
        for word in words {
            let (jobs, delay_ms) = match word.split_once('+').filter(|_| is_known) {
                Some((jobs, delay)) => (jobs, parse_delay_ms(option, text, kind, delay)?),
                None => (word, 0),
            };
            named.push(jobs.parse().ok().map(|jobs| DependencySelector { kind: kind.to_owned(), jobs, delay_ms }));
        }
        match named
            .into_iter()
            .collect::<Option<Vec<DependencySelector>>>()
            .filter(|named| is_known && !named.is_empty())
        {
            Some(named) => parents.extend(named),
            None => {
                // A first word that is no ID may be a mistyped type.
                let may_be_name = !is_known && !text.contains(':');
                let is_job =
                    |word: &str| word.parse::<JobSelector>().is_ok_and(|it| may_be_name || it.name().is_none());
                let is_job = text.split(':').all(is_job);
                let advice = match is_job {
                    true => {
                        format!(
                            "use afterok:{text} to start after it succeeds, or afterany:{text} to start after it \
                             ends with any result"
                        )
                    }
                    false => {
                        "for example, afterok:12, afterany:12:13, afternotok:12_5, aftercorr:12, after:12+5 or ready:12"
                            .to_owned()
                    }
                };
                let what = if is_job { "has no dependency type" } else { "is not TYPE:JOB" };
                return Err(Failure::usage(format!("{option} {text:?} {what}")).advise(advice));
            }
        }
    }
    Ok(parents)
}

/// A plain number is minutes, as in Slurm.
fn parse_delay_ms(option: &str, text: &str, kind: &str, delay: &str) -> Result<u64, Failure> {
    if kind != "after" {
        let advice = "only after:ID+MINUTES takes a delay, counted from the start of that job";
        return Err(Failure::usage(format!("{option} {text:?}: {kind} takes no delay")).advise(advice));
    }
    match delay.parse::<u64>() {
        Ok(minutes) => Ok(minutes.saturating_mul(60_000)),
        Err(_) => duration_ms(&format!("the delay of {option}"), delay),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dependency_delay_defaults_to_minutes_or_takes_a_unit() {
        let after = parse(&["after:1:2+10:3+90s:4+0".into()]).map_err(|failure| failure.message).expect("good ones");
        assert_eq!(after.iter().map(|after| after.delay_ms).collect::<Vec<_>>(), [0, 600_000, 90_000, 0]);
        let formatted: Vec<String> = after.iter().map(crate::output::humanize::parent).collect();
        assert_eq!((formatted[1].as_str(), parse(&formatted).ok()), ("after:2+10", Some(after)));
    }

    #[test]
    fn dependencies_are_parsed_in_slurm_syntax() {
        let after = parse(&["afterok:1:2".into(), "afterany:3".into()]).map_err(|failure| failure.message);
        let pairs: Vec<(String, u64)> =
            after.expect("good ones").into_iter().map(|after| (after.kind, after.job_id)).collect();
        assert_eq!(pairs, [("afterok".into(), 1), ("afterok".into(), 2), ("afterany".into(), 3)]);
        let tasks =
            parse_selectors(OPTION, &["afterok:234_7".into()]).map_err(|failure| failure.message).expect("a task");
        assert_eq!(tasks[0].jobs.to_string(), "234_7");
        let many = parse_selectors(OPTION, &["afterany:17_5-9:40-60:last".into()])
            .map_err(|failure| failure.message)
            .expect("jobs");
        assert!(many.iter().all(|some| some.kind == "afterany" && !some.jobs.is_id()) && many.len() == 3);
        for text in
            ["afterok", "afterok:", "afterok:x*", "afterok:2_", "before:1", "1", "after:1+", "after:1+x", "after:+5"]
        {
            assert!(parse(&[text.into()]).is_err(), "{text}");
        }
        for (text, wanted) in [
            ("1851", "use afterok:1851 "),
            ("17_5:18", "use afterok:17_5:18 "),
            ("", "for example,"),
            ("afterok:3+5", "only after:ID+MINUTES"),
        ] {
            assert!(parse(&[text.into()]).is_err_and(|failure| failure.advice.starts_with(wanted)), "{text}");
        }
    }
}
