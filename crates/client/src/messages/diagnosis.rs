//! The diagnosis of a failed or running job, as `ares why` prints it.

use api_model::view::{Diagnosis, RankError, RankStatus};

use super::why::row;
use crate::output;

const MAX_LISTED_RANKS: usize = 32;
const MAX_LAST_LINE_CHARS: usize = 60;

/// `job` is the job's ID as users write it.
pub fn lines(job: &str, diagnosis: &Diagnosis) -> Vec<String> {
    let mut lines = Vec::new();
    lines.extend(diagnosis.first_error.iter().flat_map(|first| error("Error", job, first)));
    lines.extend(diagnosis.last_error.iter().flat_map(|last| error("Last error", job, last)));
    lines.extend(diagnosis.notes.iter().map(|note| row("Note", note)));
    if !diagnosis.ranks.is_empty() {
        lines.extend([row("Ranks", &diagnosis.summary), String::new()]);
        lines.extend(table(&diagnosis.ranks));
    }
    lines
}

fn error(title: &str, job: &str, error: &RankError) -> Vec<String> {
    let RankError { attempt, summary, .. } = error;
    let mut lines = vec![row(title, &format!("attempt {attempt}: {summary}"))];
    lines.extend(error.quote.iter().map(|line| row("", &format!("| {line}"))));
    lines.extend(error.cause.iter().map(|cause| row("Cause", cause)));
    lines.extend(error.advice.iter().map(|advice| row("Do", advice)));
    let ranks = error.rank.map_or("--all-ranks".to_owned(), |rank| format!("-r {rank}"));
    lines.push(row("Output", &format!("ares logs {job} {ranks} --attempt {attempt}")));
    lines
}

fn table(ranks: &[RankStatus]) -> Vec<String> {
    let mut listed: Vec<_> = ranks.iter().collect();
    listed.sort_by_key(|rank| rank.differs.is_empty() && rank.state == "RUNNING");
    listed.truncate(MAX_LISTED_RANKS);
    listed.sort_by_key(|rank| rank.rank);
    let cell = |value: Option<u64>, unit| value.map_or("-".to_owned(), |value| format!("{value}{unit}"));
    let rows = listed.iter().map(|rank| {
        vec![
            rank.rank.to_string(),
            rank.node.clone(),
            rank.state.clone(),
            rank.silent_ms.map_or("-".to_owned(), |ms| output::age(i64::try_from(ms).unwrap_or(i64::MAX))),
            cell(rank.mem_mib, "MiB"),
            cell(rank.gpu_busy_pct, "%"),
            cell(rank.gpu_mem_mib, "MiB"),
            cell(rank.power_watts, "W"),
            rank.last_line.iter().flat_map(|line| line.chars()).take(MAX_LAST_LINE_CHARS).collect(),
        ]
    });
    let heads = ["RANK", "NODE", "STATE", "SILENT", "MEM", "GPU", "GPU MEM", "POWER", "LAST LINE"];
    let mut lines = output::lines(&heads, rows);
    if listed.len() < ranks.len() {
        lines.push(format!("Showing {} of {} ranks; -o json lists all.", listed.len(), ranks.len()));
    }
    // A single difference is in the summary.
    let differences: Vec<_> = listed
        .iter()
        .flat_map(|rank| rank.differs.iter().map(|text| row(&format!("Rank {}", rank.rank), text)))
        .collect();
    if differences.len() > 1 {
        lines.extend(differences);
    }
    lines
}
