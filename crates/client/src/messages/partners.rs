//! Partners' start estimates for a pending job, and the health of a lent job's partner.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::{Client, v1};

use super::why::row;
use crate::output::humanize::{span, to_come};

/// `why` also answers without a leader, and only a leader asks partners.
const ESTIMATE_TIMEOUT: Duration = Duration::from_secs(3);

/// Empty without partners, and if the leader does not answer.
pub async fn fetch_estimates(client: &Client, why: &v1::Why) -> v1::AskElsewhereReply {
    if !why.has_partners || why.code.is_empty() || !why.parts.is_empty() {
        return v1::AskElsewhereReply::default();
    }
    let query =
        tokio::time::timeout(ESTIMATE_TIMEOUT, client.ask_elsewhere(v1::AskElsewhereRequest { job_id: why.job_id }));
    query.await.ok().and_then(Result::ok).unwrap_or_default()
}

pub fn lines(estimates: &v1::AskElsewhereReply, now_unix_ms: i64) -> Vec<String> {
    let (head, verb, s) = match estimates {
        v1::AskElsewhereReply { is_lent: true, .. } => ("There", "it", "s"),
        v1::AskElsewhereReply { may_leave: true, .. } => ("Elsewhere", "it would", ""),
        _ => ("Elsewhere", "such a job, submitted there, would", ""),
    };
    let line = |start: &v1::StartElsewhere| {
        let estimate = match start.latest_ms {
            _ if !start.trouble.is_empty() => start.trouble.clone(),
            _ if estimates.may_leave && !start.no_guests.is_empty() => start.no_guests.clone(),
            Some(0) => format!("{verb} start{s} now"),
            Some(ms) => format!("{verb} start{s} by {}", to_come(now_unix_ms.saturating_add_unsigned(ms), now_unix_ms)),
            None => format!("{verb} wait{s} ({}), with no estimated start", start.code),
        };
        let reason =
            if estimates.is_lent && !start.reason.is_empty() { format!("; {}", start.reason) } else { String::new() };
        row(head, &format!("{}: {estimate}{reason}", start.cluster))
    };
    let would_take = |start: &v1::StartElsewhere| start.latest_ms.is_some() && start.no_guests.is_empty();
    let rule = match estimates.may_leave {
        true => {
            "it moves if that saves 10 min and a quarter of its wait; with no estimate here, it moves only to start \
             immediately"
        }
        false => "a job submitted with --anywhere moves there if it would start much sooner",
    };
    let rule = (!estimates.is_lent && estimates.starts.iter().any(would_take)).then(|| row("", rule));
    estimates.starts.iter().map(line).chain(rule).collect()
}

/// Silent partners by name, and for how many ms if they were ever heard. Empty if the leader does not answer.
pub async fn silent_partners(client: &Client) -> SilentNodes {
    let listed = tokio::time::timeout(ESTIMATE_TIMEOUT, client.list_clusters(v1::ListClustersRequest {})).await;
    let clusters = listed.ok().and_then(Result::ok).unwrap_or_default().clusters;
    let silent = clusters.into_iter().filter(|known| known.state == "SILENT");
    silent.filter_map(|known| Some((known.summary?.name, known.heard_ms))).collect()
}

/// For a lent job whose partner is not heard, or was restored: what is shown of it may be out of date.
pub async fn staleness_warning(client: &Client, job: &v1::Job) -> Option<String> {
    let v1::Lent { cluster: name, is_unsure, .. } = job.lent.as_ref()?;
    let Some(heard_ms) = silent_partners(client).await.remove(name) else {
        return is_unsure.then(|| {
            format!(
                "{name} was restored from a backup. Unless the job is still running there, it is returned or \
                 cancelled once the longest lease of the lent jobs expires, by default 15 min after the restore"
            )
        });
    };
    let since = heard_ms.map(|ms| format!(" for {}", span(ms as i64))).unwrap_or_default();
    let then = match job.spec.as_ref().and_then(|spec| spec.abroad.as_ref()).map_or(0, |it| it.return_after_ms) {
        0 => format!("If it is permanently gone, run ares clusters write-off {name}"),
        ms => format!("The job is recalled after {} without contact", span(ms as i64)),
    };
    Some(format!("{name} has not responded{since}, so the job's state may be out of date. {then}"))
}

/// Silent machines, and for how many ms, if the answering replica knows.
pub type SilentNodes = BTreeMap<String, Option<u64>>;
