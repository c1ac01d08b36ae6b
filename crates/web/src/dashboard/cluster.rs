//! The replicas as this one sees them, the reader's own name, and for operators the newest records of the audit log.

use maud::{Markup, html};
use proto::v1;
use proto::v1::tenants_client::TenantsClient;

use super::layout::{Tab, View, facts, table};
use super::request::PageRequest;
use super::summary::counted;
use super::{audit, format, login};
use crate::problem::Problem;
use crate::rpc::RpcClient;
use crate::theme::grouped;

pub(super) async fn view(visit: &PageRequest<'_>) -> Result<View, Problem> {
    let read = v1::ReadMode::Stale.into();
    // A replica's status is public, but pages require the viewer role.
    let check = |rpc| async move { TenantsClient::new(rpc).list_priorities(v1::ListPrioritiesRequest { read }).await };
    visit.rpc.read(check).await?;
    let ask = |rpc: RpcClient| async move { rpc.cluster().status(v1::StatusRequest {}).await };
    let status = visit.rpc.read(ask).await?;
    let records = audit::card(visit, "Recent audit records", None).await;
    let voters = status.members.iter().filter(|member| member.voter).count() as u64;
    let main = html! {
        h1 { "Cluster" }
        p.lead.alarm[status.leader_id == 0 || status.disk_full] {
            @if status.leader_id == 0 { "This replica cannot reach a leader. " } @else { (status.leader_addr) " is the leader. " }
            "The cluster has " (counted(voters, "voter")) " and can tolerate the loss of " (voters.saturating_sub(1) / 2) "."
            @if status.disk_full { " This replica's disk is full." }
        }
        div.pair {
            section.card { h2 { "Replicas" } (members(&status)) }
            section.card { h2 { "This replica" } (described(visit, &status)) }
        }
        (records)
    };
    let command = "ares cluster status".to_owned();
    Ok(View { title: "Cluster".into(), tab: Tab::Cluster, command, unix_ms: status.now_unix_ms, main })
}

fn members(status: &v1::StatusReply) -> Markup {
    let role = |member: &v1::Member| match member.voter {
        _ if member.replica_id == status.leader_id => "LEADER",
        true => "FOLLOWER",
        false => "LEARNER",
    };
    let rows = html! {
        @for member in &status.members {
            tr {
                th scope="row" { (member.api_addr) }
                td { (format::badge(role(member))) }
                td.n {
                    @if member.replica_id == status.leader_id { "0" }
                    @else if status.role == "LEADER" { (grouped(status.last_log_index.saturating_sub(member.matched_index))) }
                    @else { span.soft { "shown on the leader" } }
                }
            }
        }
    };
    table("Replicas", &["Address", "Role", "#Entries behind"], rows)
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
        (
            "You",
            html! {
                div.actions {
                    @if let Some(user) = visit.user() { (format::user(&user)) } @else { a href="/login?next=/cluster" { "Sign in" } }
                    @if login::is_signed_in(visit) { form method="post" action="/logout" { button { "Sign out" } } }
                }
            },
        ),
    ])
}
