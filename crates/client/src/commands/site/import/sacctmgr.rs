//! Reads the output of `sacctmgr dump` and `sacctmgr show qos -P`.

use super::accounts::ROOT;
use super::conf::error_in_line;
use super::record::{Kind, Record, Setting};
use crate::exit::Failure;
use crate::user_text::excerpt::Source;

const DUMP_ADVICE: &str = "create it with: sacctmgr dump CLUSTER file=accounts.cfg";
const QOS_ADVICE: &str = "create it with: sacctmgr show qos -P >qos.txt";

/// Spellings that differ between the two formats, or between releases.
const ALIASES: [(&str, &[&str]); 18] = [
    ("fairshare", &["share", "shares"]),
    ("qos", &["qoslevel"]),
    ("grpsubmit", &["grpsubmitjobs"]),
    ("grptres/cpu", &["grpcpus"]),
    ("grptres/mem", &["grpmem", "grpmemory"]),
    ("maxwall", &["maxwallduration", "maxwalldurationperjob"]),
    ("maxsubmit", &["maxsubmitjobs"]),
    ("maxsubmitpu", &["maxsubmitjobspu", "maxsubmitjobsperuser"]),
    ("maxsubmitpa", &["maxsubmitjobspa", "maxsubmitjobsperaccount"]),
    ("maxjobspu", &["maxjobsperuser"]),
    ("maxjobspa", &["maxjobsperaccount"]),
    ("maxtres", &["maxtresperjob"]),
    ("maxtres/cpu", &["maxcpus", "maxcpusperjob"]),
    ("maxtres/node", &["maxnodes", "maxnodesperjob"]),
    ("maxtresmins", &["maxtresminsperjob"]),
    ("mintres", &["mintresperjob"]),
    ("maxtrespu", &["maxtresperuser"]),
    ("maxtrespa", &["maxtresperaccount"]),
];

/// Lines such as `User - 'ann':DefaultAccount='vision'`. A `Parent` line names the account of those that follow.
pub(super) fn parse_dump(source: &Source) -> Result<Vec<Record>, Failure> {
    let mut records = Vec::new();
    let mut parent = ROOT.to_owned();
    let mut has_cluster = false;
    for (line, text) in content_lines(source) {
        let error = |what: &str| error_in_line(source, line, what).advise(DUMP_ADVICE);
        let unexpected = || error("expected a line that begins with Cluster, Parent, Account, User or QOS, and a dash");
        let (word, rest) = text.split_once('-').ok_or_else(unexpected)?;
        let (word, id) = (word.trim(), word.trim().to_ascii_lowercase());
        let kind = match id.as_str() {
            "cluster" | "account" | "parent" => Kind::Account,
            "user" => Kind::User,
            "qos" => Kind::Qos,
            _ => return Err(unexpected()),
        };
        let fields = fields(rest).ok_or_else(|| error("a quote is not closed"))?;
        let Some((name, options)) = fields.split_first().filter(|(name, _)| !name.is_empty()) else {
            return Err(error("the name is missing"));
        };
        if id == "parent" {
            if !options.is_empty() {
                return Err(error("a Parent line takes only a name"));
            }
            parent = name.to_lowercase();
            continue;
        }
        if id == "cluster" && std::mem::replace(&mut has_cluster, true) {
            return Err(error("this is a second cluster, and each needs its own site file"));
        }
        // The prefix keeps the name of a QOS apart from a list of them.
        let mut settings = vec![Setting::new(word, name, format!("name/{id}"))];
        for option in options {
            let (key, value) = option.split_once('=').ok_or_else(|| error("expected KEY=VALUE after each colon"))?;
            add_settings(&mut settings, key.trim(), value.trim());
        }
        records.push(Record { kind, file: source.name.clone(), line, parent: parent.clone(), settings });
    }
    if records.is_empty() {
        return Err(Failure::usage(format!("{} has no accounts", source.name)).advise(DUMP_ADVICE));
    }
    Ok(records)
}

pub(super) fn parse_qos(source: &Source) -> Result<Vec<Record>, Failure> {
    let mut lines = content_lines(source);
    let cells = |text: &str| text.split('|').map(|cell| cell.trim().to_owned()).collect::<Vec<_>>();
    let header = lines.next().map(|(_, text)| cells(text)).unwrap_or_default();
    let Some(name_column) = header.iter().position(|column| column.eq_ignore_ascii_case("name")) else {
        let what = format!("{} does not begin with a header such as Name|Priority|GraceTime", source.name);
        return Err(Failure::usage(what).advise(QOS_ADVICE));
    };
    let mut records = Vec::new();
    for (line, text) in lines {
        let row = cells(text);
        if row.len() != header.len() || row[name_column].is_empty() {
            let what = format!("expected a name and {} columns, found {}", header.len(), row.len());
            return Err(error_in_line(source, line, &what).advise(QOS_ADVICE));
        }
        let mut settings = vec![Setting::new("QOS", &row[name_column], "name/qos".to_owned())];
        for (column, (key, value)) in header.iter().zip(&row).enumerate() {
            if column != name_column && !value.is_empty() {
                add_settings(&mut settings, key, value);
            }
        }
        records.push(Record { kind: Kind::Qos, file: source.name.clone(), line, parent: String::new(), settings });
    }
    Ok(records)
}

fn content_lines(source: &Source) -> impl Iterator<Item = (usize, &str)> {
    let lines = source.text.lines().enumerate().map(|(index, text)| (index + 1, text.trim()));
    lines.filter(|(_, text)| !text.is_empty() && !text.starts_with('#'))
}

/// The colon-separated fields, without their quotes. `None` if a quote is not closed.
fn fields(text: &str) -> Option<Vec<String>> {
    let mut fields = vec![String::new()];
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        rest = &rest[c.len_utf8()..];
        let is_name = fields.len() == 1;
        let field = fields.last_mut()?;
        match c {
            '#' => break,
            '\'' | '"' if field.trim().is_empty() || field.trim_end().ends_with('=') => {
                // sacctmgr does not escape the apostrophes in a description.
                let is_last = |at: &usize| rest[at + 1..].trim_start().chars().next().is_none_or(|c| ":#".contains(c));
                let end = rest.match_indices(c).map(|(at, _)| at).find(is_last)?;
                field.push_str(&rest[..end]);
                rest = &rest[end + 1..];
            }
            ':' if is_name || !is_inside_value(field, rest) => fields.push(String::new()),
            _ => field.push(c),
        }
    }
    let is_kept = |(index, field): &(usize, &String)| *index == 0 || !field.trim().is_empty();
    Some(fields.iter().enumerate().filter(is_kept).map(|(_, field)| field.trim().to_owned()).collect())
}

/// Whether a colon belongs to a time, or to a resource such as `gres/gpu:a100=2`. sacctmgr quotes neither.
fn is_inside_value(field: &str, rest: &str) -> bool {
    let Some((key, value)) = field.split_once('=') else { return false };
    if key.to_ascii_lowercase().contains("tres") {
        return value.rsplit(',').next().is_some_and(|item| item.contains('/') && !item.contains('='));
    }
    rest.starts_with(|c: char| c.is_ascii_digit())
}

fn add_settings(settings: &mut Vec<Setting>, key: &str, value: &str) {
    let spelled = key.trim_end_matches(['+', '-']).to_ascii_lowercase();
    let id = ALIASES.iter().find(|(_, others)| others.contains(&spelled.as_str())).map_or(&*spelled, |(id, _)| id);
    if let Some(sign) = key.chars().last().filter(|c| "+-".contains(*c) && id == "qos") {
        let changes: Vec<String> = value.split(',').map(|name| format!("{sign}{}", name.trim())).collect();
        settings.push(Setting::new("QOS", &changes.join(","), id.to_owned()));
    } else if id.contains("tres") && value.contains('=') {
        for item in value.split(',').map(str::trim).filter(|item| !item.is_empty()) {
            let resource = item.split('=').next().unwrap_or_default().trim().to_ascii_lowercase();
            settings.push(Setting::new(key, item, format!("{id}/{resource}")));
        }
    } else {
        settings.push(Setting::new(key, value, id.to_owned()));
    }
}
