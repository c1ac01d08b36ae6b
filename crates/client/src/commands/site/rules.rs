//! Reads the `[rules.NAME]` tables of a site file. The cluster checks the names in them.

use proto::v1;
use serde_json::{Value, json};
use vocabulary::rules::{MESSAGE, TABLES, TYPES, Unit, is_cap, is_condition, keys_of, unit_of};
use vocabulary::site::RULES;

use super::file::Object;
use crate::config::{self, Entry};
use crate::exit::Failure;
use crate::job_sources::directives::Directive;
use crate::user_text::excerpt::Source;
use crate::values::{duration_or_none_ms, size_mib};

/// Each key becomes a setting that is named by its path, such as `require.gpus`.
pub(super) fn read(source: &Source, rule: &Entry<'_>) -> Result<Object, Failure> {
    let mut settings = Vec::new();
    for table in rule.children(source)? {
        let name = table.name();
        if name == MESSAGE {
            settings.push(setting(source, name, &table)?);
        } else if TABLES.contains(&name.as_str()) {
            read_table(source, &table, &mut settings)?;
        } else {
            return Err(table.unknown(source).advise(format!("a rule has {}, and {MESSAGE}", TABLES.join(", "))));
        }
    }
    Ok(Object { section: RULES, name: rule.key.clone(), span: rule.key_span.clone(), settings, ..Object::default() })
}

fn read_table(source: &Source, table: &Entry<'_>, settings: &mut Vec<Directive>) -> Result<(), Failure> {
    let name = table.name();
    for entry in table.children(source)? {
        let key = entry.name();
        if keys_of(&name).iter().all(|(known, _)| *known != key) {
            let known: Vec<&str> = keys_of(&name).iter().map(|(key, _)| *key).collect();
            return Err(entry.unknown(source).advise(format!("{name} takes {}", known.join(", "))));
        }
        if key != TYPES {
            settings.push(setting(source, format!("{name}.{key}"), &entry)?);
            continue;
        }
        for of_type in entry.children(source)? {
            let setting = setting(source, format!("{name}.{TYPES}.{}", of_type.key), &of_type);
            settings.push(setting.map_err(|failure| failure.advise("put a type's name in quotes if it has a dot"))?);
        }
    }
    Ok(())
}

fn setting(source: &Source, path: String, entry: &Entry<'_>) -> Result<Directive, Failure> {
    let words = config::scalars(&entry.key, &entry.value);
    let words =
        words.map_err(|_| source.error_at(&entry.span(), format!("{path} must be a value, or a list of names")))?;
    Ok(Directive { option: path, words, at: entry.span() })
}

pub(super) fn request(object: &Object) -> Result<v1::Rule, Failure> {
    let mut rule = v1::Rule { name: object.name.clone(), ..Default::default() };
    for Directive { option: path, words, .. } in &object.settings {
        let Some((table, key)) = path.split_once('.') else {
            single(path, words)?.clone_into(&mut rule.message);
            continue;
        };
        let mut setting = v1::RuleSetting { table: table.to_owned(), key: key.to_owned(), ..Default::default() };
        match unit_of(table, key).unwrap_or(Unit::Names) {
            Unit::Names => setting.names.clone_from(words),
            _ if is_cap(table) && single(path, words)? == "none" => continue,
            unit => setting.range = Some(range(path, unit, single(path, words)?, is_condition(table))?),
        }
        rule.settings.push(setting);
    }
    Ok(rule)
}

fn single<'a>(path: &str, words: &'a [String]) -> Result<&'a str, Failure> {
    match words {
        [word] => Ok(word.trim()),
        _ => Err(Failure::usage(format!("{path} must be a single value"))),
    }
}

/// `4`, and in a condition also `..4`, `2..` and `2..4`.
fn range(path: &str, unit: Unit, text: &str, allows_range: bool) -> Result<v1::NumberRange, Failure> {
    let Some((least, most)) = text.split_once("..") else {
        let exact = number(path, unit, text)?;
        return Ok(v1::NumberRange { least: exact, most: Some(exact) });
    };
    if !allows_range {
        return Err(Failure::usage(format!("{path} takes one number, not a range")));
    }
    let end = |text: &str| if text.trim().is_empty() { Ok(None) } else { number(path, unit, text.trim()).map(Some) };
    Ok(v1::NumberRange { least: end(least)?.unwrap_or(0), most: end(most)? })
}

fn number(path: &str, unit: Unit, text: &str) -> Result<u64, Failure> {
    let plain = text.parse::<u32>().map(u64::from);
    // The command line reads `60` as seconds or MiB, which is rarely meant here and would affect every user.
    let lacks_unit = |example: &str| Failure::usage(format!("{path} needs a unit, such as \"{text}{example}\""));
    match (unit, plain) {
        (_, Ok(0)) => Ok(0),
        (Unit::Milliseconds, Ok(_)) => Err(lacks_unit("m")),
        (Unit::Milliseconds, Err(_)) => duration_or_none_ms(path, text),
        (Unit::Mebibytes, Ok(_)) => Err(lacks_unit("GiB")),
        // The export writes a size of 0 with a unit too.
        (Unit::Mebibytes, Err(_)) if text == "0GiB" => Ok(0),
        (Unit::Mebibytes, Err(_)) => size_mib(path, text),
        (Unit::Count | Unit::Names, plain) => plain.map_err(|_| {
            let advice = "for example 4, or in a condition \"..4\", \"2..\" or \"2..4\"";
            Failure::usage(format!("{path} {text:?} is not a whole number")).advise(advice)
        }),
    }
}

/// The JSON Schema of one rule.
pub(super) fn schema() -> Value {
    let number = json!({ "type": ["integer", "string"], "minimum": 0 });
    let mut tables = json!({ MESSAGE: { "type": "string" } });
    for table in TABLES {
        let mut keys = json!({});
        for (key, unit) in keys_of(table) {
            keys[key] = match unit {
                Unit::Names => json!({ "type": ["array", "string"], "items": { "type": "string" } }),
                _ if *key == TYPES => json!({ "type": "object", "additionalProperties": number }),
                _ => number.clone(),
            };
        }
        tables[table] = json!({ "type": "object", "additionalProperties": false, "properties": keys });
    }
    json!({ "type": "object", "additionalProperties": false, "properties": tables })
}

#[cfg(test)]
mod tests {
    use api_model::view::rule_table;
    use proptest::prelude::*;

    use super::super::{export, file};
    use super::*;

    fn rules_in(text: &str) -> Result<Vec<v1::Rule>, Failure> {
        let objects = file::parse(&Source { text: text.to_owned(), ..Source::default() })?;
        Ok(super::super::request::build(&objects)?.rules.unwrap_or_default().rules)
    }

    fn exported(rules: &[v1::Rule]) -> String {
        let site = v1::Site { rules: Some(v1::RuleList { rules: rules.to_vec() }), ..Default::default() };
        export::to_toml(&export::objects(site))
    }

    #[test]
    fn numbers_are_read_in_their_units() {
        let text = "[rules.a]\nrequire = { gpus = \"1..2\", mem_per_gpu = \"..1.5G\", time-limit = \"1d..\", nodes = 1 }\n\
                    per-user = { types = { \"a100_3g.20gb\" = 0 }, jobs = \"none\" }";
        let ranges: Vec<_> =
            rules_in(text).unwrap().remove(0).settings.into_iter().map(|it| (it.key, it.range)).collect();
        let range = |key: &str, least, most| (key.to_owned(), Some(v1::NumberRange { least, most }));
        let wanted = [
            range("gpus", 1, Some(2)),
            range("mem-per-gpu", 0, Some(1_536)),
            range("time-limit", 86_400_000, None),
            range("nodes", 1, Some(1)),
            range("types.a100_3g.20gb", 0, Some(0)),
        ];
        assert_eq!(ranges, wanted);
    }

    #[test]
    fn a_value_that_could_be_misread_is_refused() {
        for line in [
            "require = { time-limit = \"..60\" }",
            "require = { mem = 64 }",
            "require = { gpus = \"none\" }",
            "require = { gpus = \"1-2\" }",
            "require = { gpus = [1, 2] }",
            "require = { gpus = -1 }",
            "per-user = { gpus = \"..4\" }",
            "per-user = { types = { a100_3g.20gb = 1 } }",
            "per-user = { nodes = 1 }",
            "default = { gpus = 1 }",
            "gpus = 4",
            "when = \"debug\"",
        ] {
            assert!(rules_in(&format!("[rules.a]\n{line}")).is_err(), "{line}");
        }
    }

    proptest! {
        #[test]
        fn any_value_is_refused_or_survives_an_export(
            table in proptest::sample::select(&TABLES[..]),
            nth in 0..16usize,
            value in "(none|[0-9]{0,11}(\\.5)?[mhdGM]?(\\.\\.)?[0-9]{0,3}[mhdGM]?| ?\\PC{0,4})",
        ) {
            let keys = keys_of(table);
            let value = config::format_value(&json!(value));
            let Ok(rules) = rules_in(&format!("[rules.a.{table}]\n{} = {value}", keys[nth % keys.len()].0)) else {
                return Ok(());
            };
            let again = rules_in(&exported(&rules));
            prop_assert_eq!(again.ok().map(|it| rule_table(&it[0])), Some(rule_table(&rules[0])));
        }
    }
}
