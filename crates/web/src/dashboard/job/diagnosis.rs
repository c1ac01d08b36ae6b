//! The job page's diagnosis: the first error, and what each rank of a running job is doing.

use api_model::view::{Diagnosis, ErrorGroup, RankError, RankStatus, StepTask};
use maud::{Markup, html};

use crate::dashboard::format::{self, memory, sentence, span};
use crate::dashboard::layout::table;
use crate::dashboard::query;
use reports::overview::counted;

/// Ranks that differ from the others are listed first.
const MAX_LISTED_RANKS: usize = 16;
const MAX_LISTED_GROUPS: usize = 20;
/// Per group; the others are collapsed.
const MAX_LISTED_TASKS: usize = 5;

/// The rank, and any srun task on its node, that the diagnosis points to in this attempt.
pub(super) fn suspect(diagnosis: &Diagnosis, attempt: u32) -> Option<(u32, Option<&StepTask>)> {
    if diagnosis.attempt == attempt {
        return Some((diagnosis.rank?, diagnosis.task.as_ref()));
    }
    let error = diagnosis.first_error.iter().chain(&diagnosis.last_error).find(|error| error.attempt == attempt)?;
    Some((error.rank?, error.task.as_ref()))
}

pub(super) fn card(job_id: u64, diagnosis: &Diagnosis) -> Markup {
    let errors = [("First error", &diagnosis.first_error), ("Last error", &diagnosis.last_error)];
    html! {
        section.card id="diagnosis" {
            div.head { h2 { "Diagnosis" } code { "ares why " (job_id) } }
            p.alarm[diagnosis.rank.is_some()] { bdi { (sentence(&diagnosis.summary)) } }
            @for rows in [&diagnosis.tasks, &diagnosis.ranks] {
                @if !rows.is_empty() { (ranks(job_id, diagnosis, rows)) }
            }
            @for errors in diagnosis.groups.iter().take(MAX_LISTED_GROUPS) { (group(errors)) }
            @if diagnosis.groups.len() > MAX_LISTED_GROUPS {
                p.soft { "And " (counted((diagnosis.groups.len() - MAX_LISTED_GROUPS) as u64, "more error")) "." }
            }
            @for (title, error) in errors {
                @if let Some(error) = error { (quote(job_id, title, error, &diagnosis.summary)) }
            }
            @for note in &diagnosis.notes { p.soft { (sentence(note)) } }
        }
    }
}

fn output_link(job_id: u64, attempt: u32, rank: u32, task: Option<&StepTask>) -> Markup {
    let name = task.map_or(format!("rank {rank}"), |task| format!("task {}", task.label()));
    html! { a href={ (query::of_rank(job_id, attempt, rank)) (query::of_step_task(task)) "#output" } { (name) } }
}

fn files(task: Option<&StepTask>) -> Markup {
    html! { @for file in task.iter().flat_map(|task| &task.files) { div.soft { "Written to " code { (file) } } } }
}

fn group(ErrorGroup { error, tasks }: &ErrorGroup) -> Markup {
    let (listed, collapsed) = tasks.split_at(tasks.len().min(MAX_LISTED_TASKS));
    let [listed, more] = [listed, collapsed].map(|tasks| {
        html! {
            ul {
                @for task in tasks {
                    li {
                        a href={ "/jobs/" (task.task) } { (task.task) }
                        @if let Some(item) = &task.item { " " code { (item) } }
                    }
                }
            }
        }
    });
    html! {
        h3 { (counted(tasks.len() as u64, "task")) ": " bdi { (error.cause.as_ref().unwrap_or(&error.message)) } }
        @if !error.quote.is_empty() { pre { (error.quote.join("\n")) } }
        @if let Some(advice) = &error.advice { p { b { "What to do: " } (advice) } }
        (listed)
        @if !collapsed.is_empty() { details { summary { (counted(collapsed.len() as u64, "more task")) } (more) } }
    }
}

fn quote(job_id: u64, title: &str, error: &RankError, headline: &str) -> Markup {
    html! {
        h3 {
            (title) " "
            span.soft {
                "attempt " (error.attempt)
                @if let Some(rank) = error.rank { ", " (output_link(job_id, error.attempt, rank, error.task.as_ref())) }
            }
        }
        @if error.summary != headline { p { bdi { (sentence(&error.summary)) } } }
        @if !error.quote.is_empty() { pre { (error.quote.join("\n")) } }
        @if let Some(advice) = &error.advice { p { b { "What to do: " } (advice) } }
        (files(error.task.as_ref()))
    }
}

fn ranks(job_id: u64, diagnosis: &Diagnosis, rows: &[RankStatus]) -> Markup {
    let are_tasks = rows.iter().any(|row| row.task.is_some());
    let mut ranks: Vec<&RankStatus> = rows.iter().collect();
    ranks.sort_by_key(|rank| {
        (Some(rank.rank) != diagnosis.rank || rank.task != diagnosis.task, rank.differs.is_empty())
    });
    let number = |text: Option<String>| html! { td.n { (text.as_deref().unwrap_or("–")) } };
    let rows = html! {
        @for rank in ranks.iter().take(MAX_LISTED_RANKS) {
            tr {
                th scope="row" { (output_link(job_id, diagnosis.attempt, rank.rank, rank.task.as_ref())) }
                td { (format::machine(&rank.node)) }
                td { (format::badge(&rank.state)) }
                (number(rank.silent_ms.map(|ms| format!("{} ago", span(ms as i64)))))
                @if !are_tasks {
                    (number(rank.gpu_busy_pct.map(|percent| format!("{percent} %"))))
                    (number(rank.gpu_mem_mib.map(memory)))
                    (number(rank.power_watts.map(|watts| format!("{watts} W"))))
                }
                td.text {
                    @if let Some(line) = &rank.last_line { code { (line) } }
                    @if !rank.differs.is_empty() { div { b { (rank.differs.join("; ")) } } }
                    (files(rank.task.as_ref()))
                }
            }
        }
    };
    let heads = ["Rank", "Node", "State", "#Last output", "#GPU load", "#GPU memory", "#Power", "Last line"];
    let more = ranks.len().saturating_sub(MAX_LISTED_RANKS);
    html! {
        @if are_tasks { (table("Tasks", &["Task", "Node", "State", "#Last output", "Last line"], rows)) }
        @else { (table("Ranks", &heads, rows)) }
        @if more > 0 { p.soft { "And " (counted(more as u64, if are_tasks { "more task" } else { "more rank" })) "." } }
    }
}
