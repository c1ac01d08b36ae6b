//! `--after`: the jobs after whose end a job starts.

use proto::{Client, v1};

use crate::exit::{Failure, NOT_FOUND};
use crate::selectors::{Found, Target, Word};

/// `afterok:12:13,afterany:14`; the option may be repeated. What is no job's id, such as `17_5`, `40-60` or `last`, stands for
/// one job until [`known`] has asked the cluster.
pub fn read(given: &[String]) -> Result<Vec<v1::After>, Failure> {
    Ok(parents(given)?.into_iter().map(|(kind, jobs)| v1::After { kind, job_id: jobs.ids().first }).collect())
}

/// The same with the ids of all jobs and tasks; `None` if each is named by its id already.
pub async fn known(client: &Client, given: &[String]) -> Result<Option<Vec<v1::After>>, Failure> {
    let parents = parents(given)?;
    if parents.iter().all(|(_, jobs)| jobs.is_id()) {
        return Ok(None);
    }
    let mut known = Vec::new();
    for (kind, jobs) in parents {
        let found = Found::named(client, std::slice::from_ref(&jobs), true).await?;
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
            known.extend(ids.into_iter().map(|job_id| v1::After { kind: kind.clone(), job_id }));
        }
    }
    Ok(Some(known))
}

fn parents(given: &[String]) -> Result<Vec<(String, Word)>, Failure> {
    let mut parents = Vec::new();
    for text in given {
        let mut words = text.split(':');
        let kind = words.next().unwrap_or_default();
        if ["after", "singleton"].contains(&kind) {
            let advice = match kind {
                "after" => {
                    "a job can wait for the end of another, with afterok or afterany, or for a time, with --begin"
                }
                _ => "write afterany:last, or submit it with sbatch",
            };
            return Err(Failure::usage(format!("--after {text:?} can't be had")).advise(advice));
        }
        let is_known = ["afterok", "afterany", "afternotok", "aftercorr"].contains(&kind);
        let jobs: Option<Vec<Word>> = words.map(|word| word.parse().ok()).collect();
        match jobs.filter(|jobs| is_known && !jobs.is_empty()) {
            Some(jobs) => parents.extend(jobs.into_iter().map(|job| (kind.to_owned(), job))),
            None => {
                let is_job = text.split(':').all(|word| word.parse::<Word>().is_ok());
                let advice = match is_job {
                    true => {
                        format!("write afterok:{text} to start after it has succeeded, afterany:{text} however it ends")
                    }
                    false => "write such as afterok:12, afterany:12:13, afternotok:12_5 or aftercorr:12".to_owned(),
                };
                let what =
                    if is_job { "does not say how the job must end" } else { "names no job and how it must end" };
                return Err(Failure::usage(format!("--after {text:?} {what}")).advise(advice));
            }
        }
    }
    Ok(parents)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parents_are_read_as_slurm_writes_them() {
        let after = read(&["afterok:1:2".into(), "afterany:3".into()]).map_err(|failure| failure.message);
        let pairs: Vec<(String, u64)> =
            after.expect("good ones").into_iter().map(|after| (after.kind, after.job_id)).collect();
        assert_eq!(pairs, [("afterok".into(), 1), ("afterok".into(), 2), ("afterany".into(), 3)]);
        let tasks = parents(&["afterok:234_7".into()]).map_err(|failure| failure.message).expect("a task");
        assert_eq!(tasks[0].1.to_string(), "234_7");
        let many = parents(&["afterany:17_5-9:40-60:last".into()]).map_err(|failure| failure.message).expect("jobs");
        assert!(many.iter().all(|(kind, jobs)| kind == "afterany" && !jobs.is_id()) && many.len() == 3);
        for text in ["afterok", "afterok:", "afterok:x", "afterok:2_", "before:1", "1"] {
            assert!(read(&[text.into()]).is_err(), "{text}");
        }
        for (text, wanted) in [
            ("1851", "write afterok:1851 "),
            ("17_5:18", "write afterok:17_5:18 "),
            ("", "write such as"),
            ("after:3", "a job can wait"),
        ] {
            assert!(read(&[text.into()]).is_err_and(|failure| failure.advice.starts_with(wanted)), "{text}");
        }
    }
}
