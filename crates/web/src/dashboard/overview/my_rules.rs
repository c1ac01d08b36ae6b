//! The home page's list of the rules that bind the viewer.

use api_model::view;
use maud::{Markup, html};
use proto::v1;

use crate::dashboard::layout::table;
use crate::dashboard::request::PageRequest;
use crate::problem::Problem;
use crate::rpc::call;

/// Empty if no rule binds the user.
pub(super) async fn card(visit: &PageRequest<'_>, user: &str) -> Result<Markup, Problem> {
    let request = v1::ListRulesRequest { read: v1::ReadMode::Stale.into(), user: user.to_owned() };
    Ok(listed(&visit.rpc.read(call!(tenants, list_rules, request)).await?.rules))
}

fn listed(rules: &[v1::BindingRule]) -> Markup {
    let rows = html! {
        @for rule in rules {
            tr {
                th scope="row" { bdi { (view::rule_title(rule)) } }
                td.text {
                    @for (label, text) in view::rule_lines(rule) { div { span.soft { (label) } " " bdi { (text) } } }
                }
            }
        }
    };
    html! {
        @if !rules.is_empty() {
            section.card id="rules" {
                div.head { h2 { "My rules" } code { "ares rules" } }
                (table("My rules", &["Rule", "Terms and usage"], rows))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sites_message_stays_text() {
        let rule = v1::Rule { name: "a".into(), message: "<img src=x>".into(), ..Default::default() };
        let page = listed(&[v1::BindingRule { rule: Some(rule), source: "RULE".into(), usage: Vec::new() }]);
        assert!(page.into_string().contains("&lt;img src=x&gt;"));
    }
}
