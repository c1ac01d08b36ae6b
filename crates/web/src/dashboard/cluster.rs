//! The replicas, as `ares cluster status` finds them, and for operators the newest records of the audit log.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maud::{Markup, html};
use proto::v1;
use reports::overview::counted;
use reports::replicas::{self, StatusReplies, quorum};
use tokio::sync::{Mutex, watch};

use super::layout::{Tab, View, facts, table};
use super::request::PageRequest;
use super::{audit, format};
use crate::problem::Problem;
use crate::rpc::{RpcClient, call};
use crate::theme::grouped;

/// For each replica's answer.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
const WARNING_TTL: Duration = Duration::from_secs(5);
/// How long a page waits for a new warning, before it shows the one before.
const WARNING_WAIT: Duration = Duration::from_millis(500);

/// What the other pages say about replicas that are down.
#[derive(Default)]
pub(super) struct ReplicaWarning {
    /// Locked during a survey.
    surveyed_at: Arc<Mutex<Option<Instant>>>,
    newest: watch::Sender<Option<String>>,
}

impl ReplicaWarning {
    pub(super) async fn warning(&self, visit: &PageRequest<'_>) -> Option<String> {
        if let Ok(mut surveyed_at) = self.surveyed_at.clone().try_lock_owned()
            && surveyed_at.is_none_or(|at| at.elapsed() > WARNING_TTL)
            && let Some(client) = visit.host.client()
        {
            let newest = self.newest.clone();
            let rpc = visit.rpc.clone();
            let update = tokio::spawn(async move {
                newest.send_replace(quorum::short_warning(&survey(&client, &rpc).await));
                *surveyed_at = Some(Instant::now());
            });
            // It goes on, and the next refresh has its result.
            let _ = tokio::time::timeout(WARNING_WAIT, update).await;
        }
        self.newest.borrow().clone()
    }
}

async fn survey(client: &proto::Client, rpc: &RpcClient) -> Box<StatusReplies> {
    let request = v1::GetPolicyRequest::default();
    let is_led = async { rpc.clone().impatient().read(call!(tenants, get_policy, request)).await.is_ok() };
    replicas::survey(client, client.servers(), STATUS_TIMEOUT, is_led).await
}

pub(super) async fn view(visit: &PageRequest<'_>) -> Result<View, Problem> {
    // A replica's status is public, but pages require the viewer role.
    let request = v1::ListPrioritiesRequest { read: v1::ReadMode::Stale.into() };
    visit.rpc.read(call!(tenants, list_priorities, request)).await?;
    let status = visit.rpc.status().await?;
    let client = visit.host.client().ok_or_else(|| tonic::Status::internal("this replica has no client identity"))?;
    let (found, records) = tokio::join!(survey(&client, &visit.rpc), audit::card(visit, "Recent audit records", None));
    let warnings = replicas::warnings(&found, visit.host.is_secure());
    let voters = status.members.iter().filter(|member| member.voter).count() as u64;
    let main = html! {
        h1 { "Cluster" }
        div id="verdict" {
            @for warning in &warnings { p.lead.alarm { (warning) } }
            @if warnings.is_empty() {
                p.lead {
                    (status.leader_addr) " is the leader. The cluster has " (counted(voters, "voter"))
                    " and can tolerate the loss of " (voters.saturating_sub(1) / 2) "."
                }
            }
        }
        section.card id="replicas" { h2 { "Replicas" } (members(&found)) }
        section.card { h2 { "This replica" } (described(visit, &status)) }
        (records)
    };
    let command = "ares cluster status".to_owned();
    Ok(View { title: "Cluster".into(), tab: Tab::Cluster, command, unix_ms: status.now_unix_ms, main })
}

fn members(found: &StatusReplies) -> Markup {
    let committed = quorum::newest(found).map_or(0, |newest| newest.committed_index);
    let mut replies: Vec<_> = found.iter().collect();
    replies.sort_by_key(|(address, _)| address);
    let rows = html! {
        @for (address, reply) in replies {
            @let (role, note) = replicas::role_and_note(address, reply, found);
            tr {
                th scope="row" { (address) }
                td { (format::badge(&role)) }
                td.n { @if let Ok(status) = reply { (grouped(committed.saturating_sub(status.applied_index))) } }
                td.text { (note) }
            }
        }
    };
    table("Replicas", &["Address", "Role", "#Entries behind", "Note"], rows)
}

fn described(visit: &PageRequest<'_>, status: &v1::StatusReply) -> Markup {
    let own = status.members.iter().find(|member| member.replica_id == status.replica_id);
    facts([
        ("Address", html! { @if let Some(own) = own { (own.api_addr) } }),
        ("Version", html! { (status.version) ", feature level " (status.level) }),
        (
            "Log",
            html! { "term " (status.term) ", " (grouped(status.applied_index)) " of " (grouped(status.last_log_index)) " entries applied" },
        ),
        ("Cluster ID", html! { code { (status.cluster_id) } }),
        ("Security", html! { @if visit.host.is_secure() { "secure" } @else { "open: user names are not verified" } }),
    ])
}
