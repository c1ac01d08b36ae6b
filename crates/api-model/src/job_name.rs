//! The name of a job or step whose user gave none. Every viewer sees names but not commands, so a default name takes
//! nothing from a word that may hold a value.

/// The name of a job whose command names no program.
pub const FALLBACK: &str = "job";
/// The longest name that is taken from a command.
const MAX_BYTES: usize = 64;

/// The file name of a program or script. `None` for an assignment, an option, a URL or a whole command line, whose last
/// part may be a secret.
pub fn file_name(word: &str) -> Option<&str> {
    let (first, last) = (word.split('/').next()?, word.rsplit('/').next()?);
    // A directory in between may contain `=`, as in `/runs/lr=0.1/train.sh`.
    let is_assignment = first.contains('=') || last.contains('=');
    let may_hold_value =
        is_assignment || word.starts_with('-') || word.contains("://") || word.contains(char::is_whitespace);
    (!may_hold_value).then_some(last)
}

/// The name for a command whose first word is `program`.
pub fn of_program(program: &str) -> String {
    shortened(file_name(program).unwrap_or_default())
}

/// The last part of a path, whatever it contains. Use it only for a file that is known to exist, such as an attached script.
pub fn of_file(path: &str) -> String {
    shortened(path.rsplit('/').next().unwrap_or_default())
}

fn shortened(name: &str) -> String {
    // With control characters, validation would reject a field that the user never set.
    let name = name[..name.floor_char_boundary(MAX_BYTES)].replace(char::is_control, "");
    if name.is_empty() { FALLBACK.to_owned() } else { name }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_programs_file_name_becomes_a_name() {
        for (program, name) in [("python3", "python3"), ("./bin/train", "train"), ("/runs/lr=0.1/go.sh", "go.sh")] {
            assert_eq!(of_program(program), name);
        }
        for word in
            ["", "dir/", "A=x", "A=x/y", "a.b+=x/y", "--token=x", "-px/y", "./t --key x/y", "s3://k@h/x", "./A=x"]
        {
            assert_eq!(of_program(word), FALLBACK, "{word}");
        }
        assert_eq!(of_file("my runs/lr=0.1.sh"), "lr=0.1.sh");
        assert_eq!(of_program(&format!("\u{1b}{}", "é".repeat(40))), "é".repeat(31));
    }
}
