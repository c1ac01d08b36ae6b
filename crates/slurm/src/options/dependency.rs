//! Rewrites Slurm's forms of `--dependency` as those of `ares submit --after`.

use crate::error::SlurmError;

/// The list with a lower-case type for each job. Empty for no dependency.
pub fn normalize(list: &str) -> Result<String, SlurmError> {
    if list.contains('?') {
        return Err(SlurmError::new(format!(
            "dependency {list:?} is not supported: all conditions must hold, so they cannot be joined with ?"
        )));
    }
    let conditions = list.split(',').filter(|condition| !["", "0"].contains(condition));
    Ok(conditions.map(condition).collect::<Vec<_>>().join(","))
}

fn condition(text: &str) -> String {
    // `17_*` is the whole array.
    let text = text.replace("_*", "");
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return format!("afterany:{text}");
    }
    let (kind, jobs) = text.split_at(text.find(':').unwrap_or(text.len()));
    match kind.to_ascii_lowercase().as_str() {
        // Without burst buffers, there is nothing to wait for after the job's end.
        "afterburstbuffer" => format!("afterany{jobs}"),
        kind => format!("{kind}{jobs}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzz_tests::random_texts;

    #[test]
    fn normalized_dependencies_have_a_lowercase_type_for_each_job() {
        assert_eq!(normalize("AfterOK:Train:7_*,8,Singleton").as_deref(), Ok("afterok:Train:7,afterany:8,singleton"));
        for text in random_texts(&["afterok", ":", ",", "?", "7", "0", "_*", "é"]) {
            assert_eq!(normalize(&text).is_err(), text.contains('?'), "{text}");
        }
    }
}
