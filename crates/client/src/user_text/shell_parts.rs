//! Leaves out the parts of a shell script that say nothing about what it does.

use super::shell_script::{code, is_part};

/// The script without comments and here-documents, whose text is for another program.
pub fn commands(script: &str) -> String {
    let mut kept = Vec::new();
    let mut delimiter = None;
    for line in script.lines() {
        match delimiter {
            Some(end) if line.trim() == end => delimiter = None,
            Some(_) => {}
            None => {
                kept.push(code(line));
                delimiter = here_document_delimiter(code(line));
            }
        }
    }
    kept.join("\n")
}

fn here_document_delimiter(line: &str) -> Option<&str> {
    let rest = line.split_once("<<")?.1.trim_start_matches(['-', ' ', '\'', '"', '\\']);
    let word = rest.split(|c: char| !is_part(c)).next()?;
    // `<<<` takes a word, and `1 << 20` is arithmetic.
    if word.starts_with(char::is_alphabetic) && !line.contains("((") { Some(word) } else { None }
}

/// Its [`commands`] without the lines that only print a message.
pub fn work(script: &str) -> String {
    let commands = commands(script);
    commands.lines().filter(|line| !is_message(line)).collect::<Vec<_>>().join("\n")
}

fn is_message(line: &str) -> bool {
    let is_print = ["echo ", "printf "].iter().any(|program| line.trim_start().starts_with(program));
    is_print && !line.contains(['>', '|', ';', '&', '`']) && !line.contains("$(")
}

/// The text in which `$1` is an argument of the script: without functions, comments and single quotes.
pub fn top_level(script: &str) -> String {
    let mut kept = String::new();
    let mut depth = 0_usize;
    let mut expects_body = false;
    for line in script.lines().map(code) {
        // Each line starts outside quotes, so that an apostrophe in a here-document hides only the rest of its line.
        let mut quote = None;
        expects_body |= line.trim_start().starts_with("function ");
        for (at, c) in line.char_indices() {
            match (c, quote) {
                ('\'' | '"', None) => quote = Some(c),
                (_, Some(open)) if c == open => quote = None,
                (')', None) if line[..at].ends_with('(') && !line[..at].ends_with("=(") => expects_body = true,
                ('{', None) if expects_body || depth > 0 => {
                    expects_body = false;
                    depth += 1;
                }
                ('}', None) => depth = depth.saturating_sub(1),
                _ => {}
            }
            if depth == 0 && quote != Some('\'') {
                kept.push(c);
            }
        }
        kept.push('\n');
    }
    kept
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    #[test]
    fn here_documents_and_messages_are_no_work() {
        let script = "a # b\ncat >f <<-'END'\nc\n\tEND\necho d\necho e >f\nx=$((1 << n))\ny <<<z\ng";
        assert_eq!(work(script), "a \ncat >f <<-'END'\necho e >f\nx=$((1 << n))\ny <<<z\ng");
    }

    #[test]
    fn only_the_top_level_has_the_scripts_arguments() {
        for (script, has_them) in [
            ("log() { echo \"${x} $1\"; echo ${y} $1; }\nlog a", false),
            ("function log {\n echo $1\n}", false),
            ("awk '{print $1}' # $1", false),
            ("main()\n{\n x\n}\nmain \"it's\" $1", true),
            ("list=()\n{ x $1; }", true),
        ] {
            assert_eq!(top_level(script).contains("$1"), has_them, "{script}");
        }
    }

    #[test]
    fn any_text_can_be_read() {
        const PIECES: [&str; 16] =
            ["<<", "é", "'", "\"", "\\", "()", "{", "}", "\n", " ", "$", "$((", "#", "E", "echo ", "="];
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..5_000 {
            let text: String = (0..rng.random_range(0..14)).map(|_| *PIECES.choose(&mut rng).unwrap()).collect();
            assert!(work(&text).len() <= text.len() && top_level(&text).len() <= text.len() + 1, "{text}");
            let expanded = crate::user_text::variable_reads::expanded_by_shell(&text);
            assert!(crate::user_text::variable_reads::expected_by_shell(&text).is_subset(&expanded), "{text}");
        }
    }
}
