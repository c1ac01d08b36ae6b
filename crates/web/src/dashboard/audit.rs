//! The newest records of the audit log, of the cluster or of one node. Only operators get them.

use api_model::view::AuditRecord;
use maud::{Markup, html};
use proto::v1;

use super::format;
use super::layout::table;
use super::request::PageRequest;
use crate::rpc::call;

const MAX_RECORDS: u32 = 30;
const MAX_LINKED_JOBS: usize = 10;

pub(super) async fn card(visit: &PageRequest<'_>, title: &str, node: Option<&str>) -> Markup {
    let request = v1::ListRecordsRequest {
        read: v1::ReadMode::Stale.into(),
        node: node.unwrap_or_default().to_owned(),
        newest: MAX_RECORDS,
        ..Default::default()
    };
    let reply = visit.rpc.read(call!(audit, list_records, request)).await;
    let option = node.into_iter().flat_map(|node| ["--node", node]);
    html! {
        section.card {
            div.head { h2 { (title) } code { (format::command(["ares", "audit"].into_iter().chain(option))) } }
            @match &reply {
                Ok(reply) if reply.records.is_empty() => p.soft { "There are no records." },
                Ok(reply) => (records(title, &reply.records, node)),
                Err(problem) => p.soft { (format::sentence(&problem.detail)) },
            }
        }
    }
}

fn records(title: &str, lines: &[String], node: Option<&str>) -> Markup {
    let rows = html! {
        @for record in lines.iter().rev().filter_map(|line| AuditRecord::parse(line)) {
            tr {
                td { (format::moment(record.unix_ms(), true)) }
                td { bdi { (record.user) } }
                @if node.is_none() { td.text { bdi { (record.subject) } } }
                td.text { bdi { (record.change) } }
                td.text { (job_links(&record.jobs(node))) }
            }
        }
    };
    match node {
        Some(_) => table(title, &["Time", "By", "Change", "Jobs hit"], rows),
        None => table(title, &["Time", "User", "Subject", "Change", "Jobs hit"], rows),
    }
}

fn job_links(jobs: &[u64]) -> Markup {
    let more = jobs.len().saturating_sub(MAX_LINKED_JOBS);
    html! {
        @for (nth, job) in jobs.iter().take(MAX_LINKED_JOBS).enumerate() { @if nth > 0 { ", " } (format::job(*job)) }
        @if more > 0 { " and " (more) " more" }
    }
}
