//! The job page's diagnosis: the first error, and what each rank of a running job is doing.

use api_model::view::{Diagnosis, RankError, RankStatus};
use maud::{Markup, html};

use super::format::{self, memory, sentence, span};
use super::layout::table;
use super::query;
use super::summary::counted;

/// Ranks that differ from the others are listed first.
const MAX_LISTED_RANKS: usize = 16;

/// The rank that the diagnosis points to in this attempt.
pub(super) fn suspect(diagnosis: &Diagnosis, attempt: u32) -> Option<u32> {
    if diagnosis.attempt == attempt {
        return diagnosis.rank;
    }
    diagnosis.first_error.iter().chain(&diagnosis.last_error).find(|error| error.attempt == attempt)?.rank
}

pub(super) fn card(job_id: u64, diagnosis: &Diagnosis) -> Markup {
    let errors = [("First error", &diagnosis.first_error), ("Last error", &diagnosis.last_error)];
    html! {
        section.card id="diagnosis" {
            div.head { h2 { "Diagnosis" } code { "ares why " (job_id) } }
            p.alarm[diagnosis.rank.is_some()] { bdi { (sentence(&diagnosis.summary)) } }
            @if !diagnosis.ranks.is_empty() { (ranks(job_id, diagnosis)) }
            @for (title, error) in errors {
                @if let Some(error) = error { (quote(job_id, title, error, &diagnosis.summary)) }
            }
            @for note in &diagnosis.notes { p.soft { (sentence(note)) } }
        }
    }
}

fn output_link(job_id: u64, attempt: u32, rank: u32) -> Markup {
    html! { a href={ (query::of_rank(job_id, attempt, rank)) "#output" } { "rank " (rank) } }
}

fn quote(job_id: u64, title: &str, error: &RankError, headline: &str) -> Markup {
    html! {
        h3 {
            (title) " "
            span.soft {
                "attempt " (error.attempt)
                @if let Some(rank) = error.rank { ", " (output_link(job_id, error.attempt, rank)) }
            }
        }
        @if error.summary != headline { p { bdi { (sentence(&error.summary)) } } }
        @if !error.quote.is_empty() { pre { (error.quote.join("\n")) } }
        @if let Some(advice) = &error.advice { p { b { "What to do: " } (advice) } }
    }
}

fn ranks(job_id: u64, diagnosis: &Diagnosis) -> Markup {
    let mut ranks: Vec<&RankStatus> = diagnosis.ranks.iter().collect();
    ranks.sort_by_key(|rank| (Some(rank.rank) != diagnosis.rank, rank.differs.is_empty()));
    let number = |text: Option<String>| html! { td.n { (text.as_deref().unwrap_or("–")) } };
    let rows = html! {
        @for rank in ranks.iter().take(MAX_LISTED_RANKS) {
            tr {
                th scope="row" { (output_link(job_id, diagnosis.attempt, rank.rank)) }
                td { (format::machine(&rank.node)) }
                td { (format::badge(&rank.state)) }
                (number(rank.silent_ms.map(|ms| format!("{} ago", span(ms as i64)))))
                (number(rank.gpu_busy_pct.map(|percent| format!("{percent} %"))))
                (number(rank.gpu_mem_mib.map(memory)))
                (number(rank.power_watts.map(|watts| format!("{watts} W"))))
                td.text {
                    @if let Some(line) = &rank.last_line { code { (line) } }
                    @if !rank.differs.is_empty() { div { b { (rank.differs.join("; ")) } } }
                }
            }
        }
    };
    let heads = ["Rank", "Node", "State", "#Last output", "#GPU load", "#GPU memory", "#Power", "Last line"];
    let more = ranks.len().saturating_sub(MAX_LISTED_RANKS);
    html! {
        (table("Ranks", &heads, rows))
        @if more > 0 { p.soft { "And " (counted(more as u64, "more rank")) "." } }
    }
}
