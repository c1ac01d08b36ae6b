//! When a job may start, how long it may run, and the signals that it gets before its end.

use std::collections::BTreeSet;

use api_model::request::{Input, Warning};
use client::connect::shown_user;
use client::job::{dependencies, parse_signal};
use client::job_sources::slurm_site::SiteSettings;
use client::values::{duration_ms, of_slurm, optional_ms};
use proto::Client;

use super::draft::{Draft, set};
use crate::error::SlurmError;
use crate::format::times;
use crate::options::getopt::Line;
use crate::options::values::is_no_limit;
use crate::query::lookup::{self, SlurmJobQuery};

/// Beyond this, only the newest jobs become parents. If they are singletons too, they wait for the older ones.
const MAX_SINGLETON_PARENTS: usize = 32;

/// `name` is the job's name.
pub async fn fill_start(draft: &mut Draft, client: &Client, line: &Line, name: &str) -> Result<(), SlurmError> {
    if line.has("hold") {
        set!(draft.hold = true);
    }
    if let Some(text) = line.value("begin") {
        set!(draft.begin = point(text)?);
    }
    if let Some(text) = line.value("deadline") {
        set!(draft.deadline = point(text)?);
    }
    let mut parents = line.list("dependency");
    if parents.iter().any(|condition| condition == "singleton") {
        parents.retain(|condition| condition != "singleton");
        let ids = namesakes(client, name).await?;
        parents.extend(ids.iter().rev().take(MAX_SINGLETON_PARENTS).map(|id| format!("afterany:{id}")));
    }
    dependencies::check("--dependency", &parents)?;
    if !parents.is_empty() {
        set!(draft.after = parents.into_iter().map(Input::Text).collect());
    }
    Ok(())
}

/// The user's pending and running jobs of this name.
async fn namesakes(client: &Client, name: &str) -> Result<BTreeSet<u64>, SlurmError> {
    let sought = SlurmJobQuery {
        users: vec![shown_user(client).await?],
        names: vec![name.to_owned()],
        ..SlurmJobQuery::default()
    };
    let ids = lookup::each(client, &sought, |seen| (seen.spec.name == name).then(|| seen.base_id())).await?;
    Ok(ids.into_iter().flatten().collect())
}

/// A time in Slurm's format. A relative one stays text, since the cluster's clock counts for it.
pub fn point(text: &str) -> Result<Input<i64>, SlurmError> {
    let at = times::read(text, false).ok_or_else(|| SlurmError::new(format!("Invalid time specification {text}")))?;
    if text.starts_with("now") {
        let seconds = (at - jiff::Timestamp::now().as_millisecond()) / 1_000;
        return Ok(Input::Text(format!("now+{}s", seconds.max(1))));
    }
    Ok(Input::Value(at))
}

/// The value of `--time`; 0 for no limit.
pub fn requested_limit_ms(line: &Line) -> Result<u64, SlurmError> {
    match line.value("time") {
        Some(text) if !is_no_limit(text) => Ok(optional_ms("--time", of_slurm(text).as_deref().unwrap_or(text))?),
        _ => Ok(0),
    }
}

/// Sets the signal before the time limit, and the one at a preemption.
pub fn fill_signals(draft: &mut Draft, line: &Line, site: &SiteSettings, limit_ms: u64) -> Result<(), SlurmError> {
    let warns_on_preempt = match line.value("warn-on-preempt") {
        None => site.warn_on_preempt,
        Some("" | "yes" | "1") => true,
        Some("no" | "0") => false,
        Some(other) => return Err(SlurmError::new(format!("--warn-on-preempt takes yes or no, not {other:?}"))),
    };
    let Some(value) = line.nonempty("signal") else { return Ok(()) };
    let (prefix, value) = value.rsplit_once(':').unwrap_or(("", value));
    let (name, before) = value.split_once('@').unwrap_or((value, "60"));
    if warns_on_preempt {
        set!(draft.checkpoint_signal = Input::Value(parse_signal("--signal", name)?));
    }
    // Slurm sends no warning 0 seconds before the limit.
    if before == "0" {
        return Ok(());
    }
    let mut before_ms = duration_ms("--signal", before)?;
    // Slurm accepts a warning that is due before the job's start, and submitit requests one for short jobs.
    if (1..=before_ms).contains(&limit_ms) {
        before_ms = limit_ms / 2;
    }
    // Of the prefixes `B:`, `R:` and `RB:`, only B has an equivalent.
    let warning = Warning { signal: parse_signal("--signal", name)?, before_ms, batch: prefix.contains(['B', 'b']) };
    set!(draft.signal = Input::Value(Some(warning)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(name: &'static str, value: &str) -> Line {
        let mut line = Line::default();
        line.set(name, value);
        line
    }

    #[test]
    fn the_warning_signal_is_moved_to_fit_a_short_time_limit() {
        for (signal, before_ms, batch) in
            [("USR2@90", 30_000, false), ("RB:USR1", 30_000, true), ("R:10@20", 20_000, false)]
        {
            let mut draft = Draft::default();
            fill_signals(&mut draft, &line("signal", signal), &SiteSettings::default(), 60_000).expect("a signal");
            let Input::Value(Some(warning)) = draft.job.request.signal else { panic!("{signal} sets no warning") };
            assert_eq!((warning.before_ms, warning.batch), (before_ms, batch), "{signal}");
        }
    }

    #[test]
    fn a_time_limit_is_read_in_slurms_formats() {
        for (time, wanted) in [("1:30:00", 5_400_000), ("20", 1_200_000), ("UNLIMITED", 0), ("00:00:00", 0)] {
            assert_eq!(requested_limit_ms(&line("time", time)), Ok(wanted), "{time}");
        }
    }

    #[test]
    fn a_relative_time_translates_to_seconds_from_now() {
        assert!(point("now+1hour").is_ok_and(|time| ["now+3600s", "now+3599s"].contains(&time.text())));
    }
}
