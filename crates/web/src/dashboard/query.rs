//! Addresses of pages, and the fields of their queries and forms.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::validation::percent_decode;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// The fields that have a value.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub(crate) fn read(text: &str) -> Self {
        let plain = |text: &str| percent_decode(&text.replace('+', " "));
        let fields = text.split('&').filter_map(|field| field.split_once('=')).filter(|(_, value)| !value.is_empty());
        Self(fields.map(|(name, value)| (plain(name), plain(value))).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Empty if the field is missing.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.0.iter().find(|(its, _)| its == name).map_or("", |(_, value)| value)
    }

    /// The address of `path` with these fields, of which one is changed; an empty value takes it away.
    pub(crate) fn with(&self, path: &str, name: &str, value: &str) -> String {
        let others = self.0.iter().map(|(name, value)| (&**name, &**value)).filter(|(its, _)| *its != name);
        address(path, others.chain([(name, value)]))
    }
}

pub(crate) fn encoded(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

pub(crate) fn address<'a>(path: &str, fields: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let given = fields.into_iter().filter(|(_, value)| !value.is_empty());
    let fields: Vec<String> = given.map(|(name, value)| format!("{}={}", encoded(name), encoded(value))).collect();
    if fields.is_empty() { path.to_owned() } else { format!("{path}?{}", fields.join("&")) }
}

pub(crate) fn of_job(id: u64) -> String {
    format!("/jobs/{id}")
}

pub(crate) fn of_rank(id: u64, attempt: u32, rank: u32) -> String {
    format!("/jobs/{id}?attempt={attempt}&rank={rank}")
}

/// The fields to append to the address of a rank's page or output.
pub(crate) fn of_step_task(task: Option<&api_model::view::StepTask>) -> String {
    task.map(|task| format!("&step={}&task={}", task.step, task.task)).unwrap_or_default()
}

pub(crate) fn of_task(array: u64, index: u32) -> String {
    format!("/jobs/{array}_{index}")
}

/// The download of a result.
pub(crate) fn of_file(id: u64, attempt: Option<u32>, rank: u32, path: &str) -> String {
    let path: Vec<String> = path.split('/').map(encoded).collect();
    let attempt = attempt.map(|attempt| format!("attempt={attempt}&")).unwrap_or_default();
    format!("/v1/jobs/{id}/files/{}?{attempt}rank={rank}", path.join("/"))
}

pub(crate) fn of_machine(name: &str) -> String {
    format!("/machines/{}", encoded(name))
}

pub(crate) fn of_service(name: &str) -> String {
    format!("/services/{}", encoded(name))
}

pub(crate) fn of_user(name: &str) -> String {
    address("/queue", [("user", name)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_parameter_round_trips_through_url_encoding() {
        let name = "a&b=c #+\"<ü>%41";
        let address = Query::read("name=&state=RUNNING&user=old").with("/queue", "user", name);
        let query = Query::read(address.strip_prefix("/queue?").expect("the path"));
        assert_eq!([query.get("user"), query.get("state"), query.get("name")], [name, "RUNNING", ""]);
        assert!(Query::read("user=&name=").is_empty());
    }
}
