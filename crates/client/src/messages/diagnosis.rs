//! The diagnosis of a failed or running job, as `ares why` prints it.

use api_model::view::{Diagnosis, ErrorGroup, RankError, RankStatus, StepTask};
use proto::v1::IndexRange;

use super::why::row;
use crate::array::{indexes, join};
use crate::output;
use crate::output::humanize::counted;

const MAX_LISTED_RANKS: usize = 32;
const MAX_LAST_LINE_CHARS: usize = 60;
const MAX_MESSAGE_CHARS: usize = 90;
const MAX_LISTED_GROUPS: usize = 10;
/// Per group.
const MAX_LISTED_ITEMS: usize = 5;

/// `job` is the job's ID as users write it. `headline` is a summary that has already been printed.
pub fn errors(job: &str, diagnosis: &Diagnosis, headline: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for (title, error) in [("Error", &diagnosis.first_error), ("Last error", &diagnosis.last_error)] {
        let Some(error) = error else { continue };
        let what = if error.summary == headline { short(error) } else { error.summary.clone() };
        lines.push(row(title, &format!("attempt {}: {what}", error.attempt)));
        lines.extend(details(job, error));
    }
    for errors in diagnosis.groups.iter().take(MAX_LISTED_GROUPS) {
        lines.push(String::new());
        lines.extend(group(job, errors));
    }
    lines.extend(diagnosis.groups.first().map(|_| String::new()));
    if diagnosis.groups.len() > MAX_LISTED_GROUPS {
        lines.push(format!("Showing {MAX_LISTED_GROUPS} of {} errors; -o json lists all.", diagnosis.groups.len()));
    }
    lines.extend(diagnosis.notes.iter().map(|note| row("Note", note)));
    if let Some(task) = diagnosis.task.as_ref().filter(|_| !diagnosis.tasks.is_empty()) {
        lines.push(row("Output", &format!("ares logs {job} --task {}", task.label())));
        lines.extend(task.files.iter().map(|file| row("File", file)));
    }
    if diagnosis.summary != headline && !diagnosis.ranks.is_empty() {
        lines.push(row("Ranks", &diagnosis.summary));
    }
    lines
}

/// The quote has the whole message.
fn short(error: &RankError) -> String {
    match error.message.char_indices().nth(MAX_MESSAGE_CHARS).filter(|_| !error.quote.is_empty()) {
        Some((end, _)) => format!("{}...", &error.message[..end]),
        None => error.message.clone(),
    }
}

fn details(job: &str, error: &RankError) -> Vec<String> {
    let mut lines: Vec<_> = error.quote.iter().map(|line| row("", &format!("| {line}"))).collect();
    lines.extend(error.cause.iter().map(|cause| row("Cause", cause)));
    lines.extend(error.advice.iter().map(|advice| row("Do", advice)));
    let selector = match (&error.task, error.rank) {
        (Some(task), _) => format!("--task {}", task.label()),
        (None, Some(rank)) => format!("-r {rank}"),
        (None, None) => "--all-ranks".to_owned(),
    };
    lines.push(row("Output", &format!("ares logs {job} {selector} --attempt {}", error.attempt)));
    lines.extend(error.task.iter().flat_map(|task| &task.files).map(|file| row("File", file)));
    lines
}

fn group(array: &str, ErrorGroup { error, tasks }: &ErrorGroup) -> Vec<String> {
    let mut ranges: Vec<_> = tasks.iter().map(|task| IndexRange { first: task.index, last: task.index }).collect();
    join(&mut ranges);
    let mut lines = vec![row(&counted(tasks.len() as u32, "task"), &format!("{array}_{}", indexes(&ranges)))];
    let items = tasks.iter().filter_map(|task| Some(format!("{}: {}", task.task, task.item.as_ref()?)));
    lines.extend(items.take(MAX_LISTED_ITEMS).map(|item| row("", &item)));
    lines.push(row("Error", &short(error)));
    lines.extend(tasks.first().into_iter().flat_map(|first| details(&first.task, error)));
    lines
}

/// What the srun tasks and the ranks of a running job are doing.
pub fn tables(diagnosis: &Diagnosis) -> Vec<String> {
    let tables =
        [("Task", &diagnosis.tasks), ("Rank", &diagnosis.ranks)].into_iter().filter(|(_, rows)| !rows.is_empty());
    tables.flat_map(|(noun, rows)| [String::new()].into_iter().chain(table(noun, rows))).collect()
}

fn name(rank: &RankStatus) -> String {
    rank.task.as_ref().map_or(rank.rank.to_string(), StepTask::label)
}

fn table(noun: &str, ranks: &[RankStatus]) -> Vec<String> {
    // Memory and GPUs are measured for ranks only.
    let omitted = if ranks.iter().any(|rank| rank.task.is_some()) { 4..8 } else { 0..0 };
    let mut listed: Vec<_> = ranks.iter().collect();
    listed.sort_by_key(|rank| rank.differs.is_empty() && rank.state == "RUNNING");
    listed.truncate(MAX_LISTED_RANKS);
    listed.sort_by_key(|rank| (rank.task.as_ref().map(|task| (task.step, task.task)), rank.rank));
    let cell = |value: Option<u64>, unit| value.map_or("-".to_owned(), |value| format!("{value}{unit}"));
    let rows = listed.iter().map(|rank| {
        let mut cells = vec![
            name(rank),
            rank.node.clone(),
            rank.state.clone(),
            rank.silent_ms.map_or("-".to_owned(), |ms| output::age(i64::try_from(ms).unwrap_or(i64::MAX))),
            cell(rank.mem_mib, "MiB"),
            cell(rank.gpu_busy_pct, "%"),
            cell(rank.gpu_mem_mib, "MiB"),
            cell(rank.power_watts, "W"),
            rank.last_line.iter().flat_map(|line| line.chars()).take(MAX_LAST_LINE_CHARS).collect(),
        ];
        cells.drain(omitted.clone());
        cells
    });
    let title = noun.to_uppercase();
    let mut heads = vec![title.as_str(), "NODE", "STATE", "SILENT", "MEM", "GPU", "GPU MEM", "POWER", "LAST LINE"];
    heads.drain(omitted.clone());
    let mut lines = output::lines(&heads, rows);
    if listed.len() < ranks.len() {
        lines.push(format!("Showing {} of {} {}s; -o json lists all.", listed.len(), ranks.len(), noun.to_lowercase()));
    }
    // A single difference is in the summary.
    let differences: Vec<_> = listed
        .iter()
        .flat_map(|rank| rank.differs.iter().map(|text| row(&format!("{noun} {}", name(rank)), text)))
        .collect();
    if differences.len() > 1 {
        lines.extend(differences);
    }
    lines
}
