//! Classifies a failed image pull from the error text of the runtime or registry.

use crate::ipc::record::Failure;

/// What registries and programs say of an image that there is not, or not for this user.
const JOB_ERRORS: [&str; 19] = [
    "manifest unknown",
    "manifest_unknown",
    "name unknown",
    "name_unknown",
    "does not exist",
    "404 not found",
    "404 (not found)",
    "access denied",
    "is denied",
    "denied: ",
    ": denied",
    "unauthorized",
    "authentication required",
    "invalid reference format",
    "must be lowercase",
    "no image found in",
    ": not found",
    "no matching manifest",
    "no match for platform",
];
const NODE_ERRORS: [&str; 4] = ["no space left", "disk quota exceeded", "read-only file system", "permission denied"];
/// What a missing host sounds like; its name may only be unknown now.
const NETWORK_ERRORS: [&str; 4] = ["no such host", "dial tcp", "lookup ", "timeout"];
/// Longest explanation, in characters.
const MAX_MESSAGE_CHARS: usize = 300;

/// A failure that is neither permanent nor the node's fault counts as a network error.
pub fn classify(image: &str, stderr: &str) -> Failure {
    let words = stderr.to_lowercase();
    let has = |signs: &[&str]| signs.iter().any(|sign| words.contains(sign));
    let is_permanent = has(&JOB_ERRORS) && !has(&NETWORK_ERRORS);
    let node_fault = has(&NODE_ERRORS) && !is_permanent;
    Failure { node_fault, is_permanent, why: format!("image {image} can't be pulled: {}", last(stderr)) }
}

/// The tail of an error message, on one line. Runtimes put the cause last.
fn last(stderr: &str) -> String {
    let line = stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join("; ");
    match line.char_indices().rev().nth(MAX_MESSAGE_CHARS - 1) {
        Some((at, _)) if at > 0 => format!("... {}", &line[at..]),
        _ => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_errors_are_classified_as_permanent_transient_or_node_faults() {
        let judge = |stderr: &str| {
            let Failure { node_fault, is_permanent, .. } = classify("debian:99", stderr);
            (node_fault, is_permanent)
        };
        for stderr in [
            "Error: initializing source docker://debian:99: reading manifest 99 in docker.io/library/debian: manifest unknown",
            "Error response from daemon: pull access denied for x, repository does not exist or may require 'docker login'",
            "Error: reading manifest: errors:\ndenied: requested access to the resource is denied\nunauthorized: authentication required",
            "Error: reading manifest latest in ghcr.io/x/y: denied",
            "Error response from daemon: failed to resolve reference \"r.io/a:99\": r.io/a:99: not found",
            "no matching manifest for linux/arm64/v8 in the manifest list entries",
        ] {
            assert_eq!(judge(stderr), (false, true), "{stderr}");
        }
        for stderr in [
            "Error: pinging container registry r: Get \"https://r/v2/\": dial tcp: lookup r: no such host",
            "Error: reading blob: net/http: TLS handshake timeout",
            "podman did not end within 60 s",
            "toomanyrequests: You have reached your pull rate limit",
        ] {
            assert_eq!(judge(stderr), (false, false), "{stderr}");
        }
        for stderr in ["write /var/lib/x: no space left on device", "mkdir /var/lib/x: permission denied"] {
            assert_eq!(judge(stderr), (true, false), "{stderr}");
        }
    }

    #[test]
    fn a_long_pull_error_is_truncated_to_its_end() {
        let why = classify("i", &format!("Error: {}\nmanifest unknown\n", "é".repeat(400))).why;
        assert!(why.starts_with("image i can't be pulled: ... é") && why.ends_with("é; manifest unknown"), "{why}");
        assert_eq!(classify("i", "no\n\n").why, "image i can't be pulled: no");
    }
}
