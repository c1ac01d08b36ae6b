//! Files of sweeps: a task for each line, or for each element of a JSON list.

use api_model::request::{Items, item_line};
use job_runtime::sweep_item::{Item, words};
use proto::{Message, v1};
use serde_json::value::RawValue;
use vocabulary::Cause;

use crate::exit::Failure;
use crate::user_text::excerpt::Source;
use crate::user_text::shell_script::code;
use crate::user_text::slips;

/// The cluster's limit on a job's command, variables and items together.
const MAX_BODY_KIB: usize = 256;

/// `--each-line`. Blank lines and comments are no tasks.
pub fn parse_lines(source: &Source) -> Result<Items, Failure> {
    if [".csv", ".tsv"].iter().any(|extension| source.name.to_lowercase().ends_with(extension)) {
        return Err(Failure::usage(format!("--each-line does not read CSV or other tables, such as {}", source.name)).advise(
            "use --from-json for named parameters. If each line is a task's arguments, give the file another ending",
        ));
    }
    let mut items = Vec::new();
    let mut begin = 0;
    for line in source.text.split_inclusive('\n') {
        // Files that were joined have a byte order mark each.
        let rest = line.trim_start_matches('\u{feff}').trim_start();
        let start = begin + (line.len() - rest.len());
        let item = without_comment(rest).trim_end();
        if item.starts_with('#') {
            return Err(source
                .error_at(&(start..start + 1), "this may be a comment or an argument")
                .advise("put a space after the # for a comment, or quotes around an argument"));
        }
        if let Err(quote) = words(item) {
            return Err(source.error_at(&(start + quote..start + quote + 1), "this quote is not closed").advise(
                "lines are split as in a shell: use \\' for an apostrophe, or pass a list of strings to --from-json",
            ));
        }
        if !item.is_empty() {
            items.push(item);
        }
        begin += line.len();
    }
    collect_items(source, items, false)
}

/// A comment begins with a word of nothing but `#`. Another word that begins so may be a value, such as a colour.
fn without_comment(line: &str) -> &str {
    let before = code(line);
    let rest = line[before.len()..].trim_start_matches('#');
    if rest.is_empty() || rest.starts_with(char::is_whitespace) { before } else { line }
}

/// Rewords a size refusal if the sweep's items are the main cause.
pub fn size_failure(body: &v1::Body, refusal: &Failure) -> Option<Failure> {
    let attached = body.attached.as_ref()?;
    let bytes = attached.items.len();
    // The state, the log and gRPC have a limit each, and the highest one that is passed refuses it.
    let is_size = refusal.reason == proto::reason::TOO_LARGE.name
        || matches!(refusal.cause.as_deref(), Some(Cause::BodyTooLarge { .. }))
        || refusal.message.contains("message length too large");
    (is_size && 2 * bytes > body.encoded_len()).then(|| {
        let message = format!(
            "the sweep has {} KiB; the limit is {MAX_BODY_KIB} KiB, including the command",
            bytes.div_ceil(1_024)
        );
        let look_up = "split the file, or let each task look its line up: \
            ares submit --array 1-N -- sh -c 'train $(sed -n \"${ARES_TASK_INDEX}p\" FILE)'";
        let failure = Failure { reason: refusal.reason.clone(), ..Failure::usage(message) };
        failure.advise(if attached.json_items { "split the file" } else { look_up })
    })
}

/// `--from-json`: a list, or several values one after the other.
pub fn parse_json(source: &Source) -> Result<Items, Failure> {
    let wrong = |error: serde_json::Error| {
        let (at, message) = (source.byte_offset(error.line(), error.column()), error.to_string());
        let as_parsed = || source.error_at(&(at..at + 1), message.split(" at line ").next().unwrap_or_default());
        slips::in_json(source, at).unwrap_or_else(as_parsed)
    };
    let values = serde_json::Deserializer::from_str(&source.text).into_iter::<&RawValue>();
    let values = values.collect::<Result<Vec<_>, _>>().map_err(wrong)?;
    let list = match values.as_slice() {
        [one] if one.get().starts_with('[') => Some(serde_json::from_str::<Vec<&RawValue>>(one.get()).map_err(wrong)?),
        [_] => {
            return Err(Failure::usage(format!("{} contains a single value, not a list", source.name))
                .advise("enclose it in [ and ]"));
        }
        _ => None,
    };
    let texts: Vec<String> = list.unwrap_or(values).into_iter().map(item_line).collect();
    collect_items(source, texts.iter().map(String::as_str).collect(), true)
}

fn collect_items(source: &Source, items: Vec<&str>, are_json: bool) -> Result<Items, Failure> {
    let has_nul = |item: &&str| Item::read(item, are_json).words.iter().any(|word| word.contains('\0'));
    if let Some(index) = items.iter().position(has_nul) {
        let name = &source.name;
        return Err(Failure::usage(format!(
            "task {index} of {name} has a NUL character, which cannot be passed to a process"
        )));
    }
    match u32::try_from(items.len()) {
        Ok(count) if count > 0 => Ok(Items { name: source.name.clone(), text: items.join("\n"), count, are_json }),
        Ok(_) => Err(Failure::usage(format!("{} is empty: there are no tasks to submit", source.name))),
        Err(_) => Err(Failure::usage(format!("{} has too many lines", source.name))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(text: &str) -> Source {
        Source { name: "p".into(), text: text.into() }
    }

    fn outcome(read: Result<Items, Failure>) -> Result<(String, u32), String> {
        read.map(|items| (items.text, items.count)).map_err(|failure| failure.message)
    }

    #[test]
    fn each_non_empty_line_becomes_a_sweep_task() {
        assert_eq!(outcome(parse_lines(&source("--lr 1\n\n \t--lr 2 \n"))), Ok(("--lr 1\n--lr 2".to_owned(), 2)));
        assert_eq!(
            outcome(parse_lines(&source("a\n  it's\n"))),
            Err("p, line 2, column 5: this quote is not closed".to_owned())
        );
        assert_eq!(outcome(parse_lines(&source("a\n\u{feff}b\n"))), Ok(("a\nb".to_owned(), 2)));
        assert_eq!(outcome(parse_lines(&source("\n"))), Err("p is empty: there are no tasks to submit".to_owned()));
    }

    #[test]
    fn comments_and_tables_never_become_tasks() {
        let text = "# it's rates\n#\n## more\n--lr 1 # best\n--colour #fff\n'#1' '# 2'\n";
        assert_eq!(outcome(parse_lines(&source(text))), Ok(("--lr 1\n--colour #fff\n'#1' '# 2'".to_owned(), 3)));
        assert!(parse_lines(&source("--lr 1\n#--lr 2\n")).is_err());
        assert!(parse_lines(&Source { name: "rates.CSV".into(), text: "lr\n1\n".into() }).is_err());
    }

    #[test]
    fn each_json_element_becomes_a_sweep_task() {
        for (text, items, count) in [
            ("[{\"lr\": 1e-4,\n  \"x\": [1]}, \"a b\", 3]\n", "{\"lr\": 1e-4,   \"x\": [1]}\n\"a b\"\n3", 3),
            ("{\"a\": 1}\n{\"a\": 2}\n", "{\"a\": 1}\n{\"a\": 2}", 2),
        ] {
            assert_eq!(outcome(parse_json(&source(text))), Ok((items.to_owned(), count)), "{text}");
        }
        assert_eq!(outcome(parse_json(&source("{\"a\": 1}"))), Err("p contains a single value, not a list".to_owned()));
        let nul = outcome(parse_json(&source("[\"a\", [\"b\\u0000\"]]"))).expect_err("no process takes it");
        assert!(nul.starts_with("task 1 of p has a NUL"), "{nul}");
        let wrong = outcome(parse_json(&source("[1,\n 2 3]"))).expect_err("no comma");
        assert!(wrong.starts_with("p, line 2, column ") && wrong.contains("expected `,` or `]`"), "{wrong}");
    }
}
