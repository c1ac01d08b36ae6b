//! The files of $ARES_TEST_DATA/traces, packed or not. Needs gzip.

/// The text of a file there.
pub fn unpacked(name: &str) -> String {
    let data = std::env::var("ARES_TEST_DATA").expect("ARES_TEST_DATA names the test data");
    let path = format!("{data}/traces/{name}");
    let output = std::process::Command::new("gzip").args(["-dcf", &path]).output().expect("gzip runs");
    assert!(output.status.success(), "{path}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}
