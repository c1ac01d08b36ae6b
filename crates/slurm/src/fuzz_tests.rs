//! Seeded random input for the expanders that the Slurm commands share with the client and the agent.

use job_runtime::output_pattern::expand_pattern;
use job_runtime::{slurm_env, sweep_item};
use vocabulary::hostlist;

/// Seeded random concatenations of these pieces, for tests of parsers.
pub fn random_texts(pieces: &[&str]) -> Vec<String> {
    let mut state = 1_u64;
    let mut piece = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        pieces[(state >> 33) as usize % pieces.len()]
    };
    (0..2_000).map(|index| (0..index % 9).map(|_| piece()).collect()).collect()
}

#[test]
fn expanded_host_lists_are_bounded_in_size() {
    let long = "n".repeat(130);
    for text in random_texts(&["n", &long, "[1-9]", "[01,7]", "[0-999999999999]", "[", "]", ",", "é"]) {
        let names = hostlist::expand(&text, 100).unwrap_or_default();
        assert!(names.len() <= 100 && names.iter().all(|name| name.len() <= 255), "{text}");
    }
    assert_eq!(hostlist::expand(&format!("n[{}1]", "1-9999,".repeat(10_000)), 10_000), None);
    let padded = format!("n{}1", "0".repeat(70_000));
    assert_eq!(slurm_env::hostlist([padded.as_str()]), padded);
}

#[test]
fn expanded_output_patterns_are_bounded_in_length() {
    for text in random_texts(&["%x", "%999999999x", "%", "%%", "é"]) {
        let path = expand_pattern(&text, |_| Some("é".repeat(1_000))).unwrap_or_default();
        assert!(path.len() < 4_100, "{text}");
    }
}

#[test]
fn random_array_specs_round_trip_within_the_range_limit() {
    for text in random_texts(&["1", "7", "-4294967295", ":2", ",", "-", "%3"]) {
        let Ok(array) = client::array::read(&text, 8) else { continue };
        assert!(array.ranges.len() <= 8, "{text}");
        let again = client::array::read(&client::array::all_indexes(&array.ranges), 8);
        assert_eq!(again.map(|array| array.ranges), Ok(array.ranges), "{text}");
    }
}

#[test]
fn a_parsed_sweep_item_is_no_longer_than_its_input() {
    for text in random_texts(&["[", "]", "{\"a\":", "}", "1e999", "\"", "'", "\\", " ", "é"]) {
        for is_json in [false, true] {
            assert!(sweep_item::Item::read(&text, is_json).words.concat().len() <= text.len(), "{text}");
        }
    }
}
