//! Slurm job attributes that Ares lacks, stored as labels.

use std::collections::HashMap;

/// The number of tasks, where there are several.
pub const TASKS: &str = "tasks";
/// Maximum length of a label's value.
const MAX_LABEL_BYTES: usize = 128;

/// The label of a comment's part: `comment`, `comment-2`.
fn part(nth: usize) -> String {
    if nth == 1 { "comment".to_owned() } else { format!("comment-{nth}") }
}

/// A long comment, as snakemake makes of a rule's wildcards, takes several labels.
fn comment_labels(mut rest: &str) -> Vec<(String, String)> {
    let mut labels = Vec::new();
    while !rest.is_empty() {
        let (first, more) = rest.split_at(rest.floor_char_boundary(MAX_LABEL_BYTES));
        labels.push((part(labels.len() + 1), first.to_owned()));
        rest = more;
    }
    labels
}

/// The labels of a new job.
pub fn of_job(comment: Option<&str>, tasks: Option<u32>) -> Vec<(String, String)> {
    let mut labels = comment_labels(comment.unwrap_or_default());
    if let Some(tasks @ 2..) = tasks {
        labels.push((TASKS.to_owned(), tasks.to_string()));
    }
    labels
}

/// The label changes that replace a job's comment. An empty value removes a label.
pub fn replace_comment(current: &HashMap<String, String>, comment: &str) -> HashMap<String, String> {
    let stale = (1..).map(part).take_while(|name| current.contains_key(name));
    stale.map(|name| (name, String::new())).chain(comment_labels(comment)).collect()
}

pub fn comment(labels: &HashMap<String, String>) -> String {
    (1..=labels.len()).map_while(|nth| labels.get(&part(nth))).map(String::as_str).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_comment_round_trips_through_labels() {
        let text = "a=b 训练 ".repeat(30);
        let labels: HashMap<String, String> = of_job(Some(&text), Some(4)).into_iter().collect();
        assert!(labels.values().all(|value| value.len() <= MAX_LABEL_BYTES));
        assert_eq!((comment(&labels), labels[TASKS].as_str()), (text, "4"));
        assert_eq!(of_job(None, Some(1)), []);
    }
}
