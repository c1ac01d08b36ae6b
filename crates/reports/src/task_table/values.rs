//! Finds named values in a sweep's items and in lines of output. Text that is only partly of such a form yields none,
//! so that an error message never makes a column.

use std::collections::BTreeMap;

use job_runtime::sweep_item::words;
use serde_json::{Map, Number, Value};

use super::python;

/// The memory that the values of one item or line may take, apart from the text of its strings. Flattening repeats an
/// object's name for each of its members, so 8 KiB of text could otherwise take megabytes.
const MAX_VALUES_BYTES: usize = 64 << 10;
/// The estimated memory of a named value, without its name.
const ENTRY_BYTES: usize = 96;
/// The estimated memory of an object in a list, without its entries.
const OBJECT_BYTES: usize = 640;

pub(super) type Values = BTreeMap<String, Value>;

/// A JSON object, or words such as `--lr 0.1 --batch=32 --amp seed=7`.
pub(super) fn of_item(item: &str, is_json: bool) -> Values {
    let values = if is_json { of_object(item) } else { of_arguments(item).filter(fits) };
    let mut values = values.unwrap_or_default();
    // A task gets no argument for null, so it runs with its program's default.
    values.retain(|_, value| !value.is_null());
    values
}

/// A JSON object, a Python dict, or pairs such as `loss=0.1 accuracy=0.9`, which commas or semicolons may separate.
pub(super) fn of_line(line: &str) -> Values {
    of_object(line)
        .or_else(|| flattened(python::dict(line)?))
        .or_else(|| of_pairs(line).filter(fits))
        .unwrap_or_default()
}

fn of_object(text: &str) -> Option<Values> {
    flattened(serde_json::from_str(&quote_non_finite(text)).ok()?)
}

fn flattened(object: Map<String, Value>) -> Option<Values> {
    if flattened_bytes(0, object.iter()) > MAX_VALUES_BYTES {
        return None;
    }
    let mut values = Values::new();
    flatten("", object, &mut values);
    Some(values)
}

fn fits(values: &Values) -> bool {
    flattened_bytes(0, values.iter()) <= MAX_VALUES_BYTES
}

/// The memory that these entries would take once their names have a prefix of this length.
fn flattened_bytes<'a>(prefix_bytes: usize, entries: impl Iterator<Item = (&'a String, &'a Value)>) -> usize {
    let bytes = |(name, value): (&String, &Value)| {
        let name_bytes = prefix_bytes + name.len();
        let content = match value {
            Value::Object(inner) => flattened_bytes(name_bytes + 1, inner.iter()),
            value => content_bytes(value),
        };
        ENTRY_BYTES + name_bytes + content
    };
    entries.map(bytes).sum()
}

/// The memory of what a value contains. A list is not flattened.
fn content_bytes(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(|item| size_of::<Value>() + content_bytes(item)).sum(),
        Value::Object(entries) => OBJECT_BYTES + flattened_bytes(0, entries.iter()),
        _ => 0,
    }
}

/// `{"eval": {"loss": 1}}` has the value `eval.loss`.
fn flatten(prefix: &str, object: Map<String, Value>, values: &mut Values) {
    for (name, value) in object {
        match value {
            Value::Object(inner) => flatten(&format!("{prefix}{name}."), inner, values),
            value => _ = values.insert(format!("{prefix}{name}"), value),
        }
    }
}

/// Python's `json.dumps` writes NaN and Infinity, which JSON lacks. A diverged run keeps its other values this way.
fn quote_non_finite(text: &str) -> String {
    let (mut quoted, mut rest) = (String::with_capacity(text.len()), text);
    let (mut is_in_string, mut is_escaped) = (false, false);
    while let Some(next) = rest.chars().next() {
        let word = ["NaN", "Infinity", "-Infinity"].into_iter().find(|word| !is_in_string && rest.starts_with(word));
        match word {
            Some(word) => quoted.extend(["\"", word, "\""]),
            None => quoted.push(next),
        }
        is_in_string ^= next == '"' && !is_escaped;
        is_escaped = is_in_string && next == '\\' && !is_escaped;
        rest = &rest[word.map_or(next.len_utf8(), str::len)..];
    }
    quoted
}

fn of_pairs(line: &str) -> Option<Values> {
    let mut values = Values::new();
    for word in words(line).ok()? {
        for part in split_pairs(&word.text) {
            let (name, value) = pair(part)?;
            values.insert(name.to_owned(), scalar(value));
        }
    }
    Some(values)
}

/// Splits `a=1,b=2,` at its separators, but keeps `layers=1,2` whole.
fn split_pairs(word: &str) -> Vec<&str> {
    const SEPARATORS: [char; 3] = [',', ';', '|'];
    let word = word.trim_matches(SEPARATORS);
    match word.split(SEPARATORS).all(|part| pair(part).is_some()) {
        true => word.split(SEPARATORS).collect(),
        false if word.is_empty() => Vec::new(),
        false => vec![word],
    }
}

fn of_arguments(item: &str) -> Option<Values> {
    let mut words = words(item).ok()?.into_iter().map(|word| word.text).peekable();
    let mut values = Values::new();
    while let Some(word) = words.next() {
        let (name, value) = match (pair(word.trim_start_matches('-')), option(&word)) {
            (Some((name, value)), _) => (name, scalar(value)),
            (None, Some(name)) => {
                let is_value = |next: &String| option(next).is_none() && pair(next.trim_start_matches('-')).is_none();
                (name, words.next_if(is_value).map_or(Value::Bool(true), |value| scalar(&value)))
            }
            (None, None) => return None,
        };
        // Only the program knows what a repeated option means.
        if values.insert(name.to_owned(), value).is_some() {
            return None;
        }
    }
    Some(values)
}

/// The name in `--lr` or `-n`.
fn option(word: &str) -> Option<&str> {
    Some(word.strip_prefix('-')?.trim_start_matches('-')).filter(|name| is_name(name))
}

fn pair(word: &str) -> Option<(&str, &str)> {
    word.split_once('=').filter(|(name, value)| is_name(name) && !value.starts_with('='))
}

/// Such as `val/loss`, `model.depth` or `acc@5`.
fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| first.is_alphabetic() || first == '_')
        && text.chars().all(|letter| letter.is_alphanumeric() || "_-./@".contains(letter))
}

/// A number if JSON would read it so. `007` stays text.
fn scalar(text: &str) -> Value {
    text.parse::<Number>().map_or_else(|_| text.into(), Value::Number)
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn an_output_line_yields_values_only_if_it_is_json_a_dict_or_key_value_pairs() {
        for (line, expected) in [
            (
                r#"{"loss": 1e-3, "eval": {"acc": 0.9}, "tag": "a"}"#,
                json!({"loss": 0.001, "eval.acc": 0.9, "tag": "a"}),
            ),
            (
                r#"{"a": NaN, "b": -Infinity, "c": "NaN \" NaN"}"#,
                json!({"a": "NaN", "b": "-Infinity", "c": "NaN \" NaN"}),
            ),
            ("loss=7.29e-07 val/acc@5=0.5 run='a b'", json!({"loss": 7.29e-7, "val/acc@5": 0.5, "run": "a b"})),
            ("a=1, b=-2; c=nan | d=007", json!({"a": 1, "b": -2, "c": "nan", "d": "007"})),
            ("{'eval': {'loss': 0.5}, 'best': True}", json!({"eval.loss": 0.5, "best": true})),
            ("a=1,b=2 layers=1,2", json!({"a": 1, "b": 2, "layers": "1,2"})),
            ("ValueError: expected dim=3", json!({})),
            ("x==3", json!({})),
            ("it's a=1", json!({})),
            ("[1, 2]", json!({})),
            ("{\"a\": 1", json!({})),
        ] {
            assert_eq!(json!(of_line(line)), expected, "{line}");
        }
    }

    #[test]
    fn a_sweep_item_is_parsed_into_named_parameters() {
        for (item, expected) in [
            ("--lr 0.1 --batch=32 --amp seed=7", json!({"lr": 0.1, "batch": 32, "amp": true, "seed": 7})),
            ("--shift -1 -n 'a b' --dry-run", json!({"shift": -1, "n": "a b", "dry-run": true})),
            ("data.csv --lr 1", json!({})),
            ("--layers 1 2", json!({})),
            ("--tag a --tag b", json!({})),
        ] {
            assert_eq!(json!(of_item(item, false)), expected, "{item}");
        }
        assert_eq!(
            json!(of_item(r#"{"lr": 1e-4, "amp": false, "x": null}"#, true)),
            json!({"lr": 0.0001, "amp": false})
        );
        assert_eq!(json!(of_item(r#""lr=1""#, true)), json!({}));
    }

    #[test]
    fn text_that_would_take_far_more_memory_than_its_length_yields_no_values() {
        let members = |count: usize| (0..count).map(|n| (format!("m{n}"), json!(1))).collect::<Map<_, _>>();
        let deep = (0..100).fold(json!(members(300)), |inner, _| json!({ "k".repeat(40): inner }));
        let empty_objects: Map<_, _> = (0..400).map(|n| (n.to_string(), json!({}))).chain(members(1)).collect();
        for object in [
            json!({ "k".repeat(4_000): members(400) }),
            json!({ "k".repeat(4_000): empty_objects }),
            json!({ "list": vec![json!({"a": 0}); 900] }),
            deep,
        ] {
            let text = object.to_string();
            assert_eq!((of_line(&text).len(), of_item(&text, true).len()), (0, 0), "{text:.60}");
        }
        let pairs = |count: usize| (0..count).map(|n| format!("m{n}=1 ")).collect::<String>();
        assert_eq!((of_line(&pairs(1_000)).len(), of_item(&pairs(1_000), false).len()), (0, 0));

        assert_eq!(of_line(&pairs(500)).len(), 500);
        assert_eq!(of_line(&json!({ "eval": members(500) }).to_string()).len(), 500);
        assert_eq!(of_line(&json!({ "loss": 1, "curve": vec![0.125; 800] }).to_string()).len(), 2);
    }

    #[test]
    fn value_parsing_survives_random_text_and_round_trips() {
        const PIECES: [&str; 18] = [
            "NaN", "Infinity", "-", "--", "\"", "\\", "'", "=", ",", " ", "{", "}", ":", "a", "ü", "1", "1e999",
            "\u{1b}",
        ];
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..5_000 {
            let text: String = (0..rng.random_range(0..12)).map(|_| *PIECES.choose(&mut rng).unwrap()).collect();
            assert!(
                of_item(&text, false)
                    .keys()
                    .chain(of_pairs(&text).iter().flat_map(Values::keys))
                    .all(|name| is_name(name))
            );
            let number = rng.random_range(-1e9..1e9) * 10_f64.powi(rng.random_range(-30..30));
            let object = json!({ "text": text, "number": number });
            assert_eq!(json!(of_line(&object.to_string())), object);
            assert_eq!(of_line(&format!("x={number:e}"))["x"].as_f64(), Some(number));
        }
    }
}
