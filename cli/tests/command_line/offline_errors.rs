//! Errors that the client reports without a cluster. Update the snapshots with `UPDATE_EXPECT=1`.

use std::net::TcpListener;

use expect_test::expect_file;

use crate::harness::{Ran, ares, run};

/// Runs `ares` in an empty directory. Its default server never responds.
fn offline(args: &[&str]) -> Ran {
    let dir = tempfile::tempdir().expect("a directory");
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut command = ares(args);
    command.env("ARES_SERVER", server.local_addr().expect("an address").to_string()).current_dir(&dir);
    run(command)
}

/// Runs and checks each command line, and returns their standard error.
fn transcript(lines: &[&str], check: fn(Ran)) -> String {
    let entries = lines.iter().map(|line| {
        let words = shlex::split(line).expect("balanced quotes");
        let ran = offline(&words.iter().map(String::as_str).collect::<Vec<_>>());
        let entry = format!("$ ares {line}\n{}", ran.err);
        check(ran);
        entry
    });
    entries.collect::<Vec<_>>().join("\n")
}

#[test]
fn invalid_values_exit_with_code_2() {
    let lines = [
        "submit --time-limit soon -- true",
        "submit --time-limit 0 -- true",
        "submit --mem lots -- true",
        "submit --min-bandwidth fast -- true",
        "submit --env NO_SUCH_VARIABLE -- true",
        "submit --env =x -- true",
        "submit --label x -- true",
        "submit --gpus 3 --ranks-per-node 2 -- true",
        "submit --retry-multiplier 0 -- true",
        "submit --gpus h100:2 --gpu-type a100 -- true",
        "submit --gpus sim:hgx-h100 -- true",
        "submit --request-id '' -- true",
        "submit",
        "help nothing",
        "--cluster-id zz queue",
    ];
    expect_file!["snapshots/invalid_values.txt"].assert_eq(&transcript(&lines, |ran| ran.refused(2, &[])));
}

#[test]
fn parse_errors_exit_with_code_2() {
    let lines = [
        "submit --retries -1 -- true",
        "submit --gpus -1 -- true",
        "submit --gpus 'h100:8|a100:16' -- true",
        "submit --gpus 8..24 -- true",
        "submit --gpus h100:0..8 -- true",
        "submit --gpus 'h100:8|a100' -- true",
        "submit --gpus 2 --nodes 2 -- true",
        "submit --nodes 0 -- true",
        "submit --timeout 0 -- true",
        "run python3 train.py",
        "get / --prefix --limit 0",
        "watch / --prefix --count 0",
        "node drain cores --reason ''",
        "show 17_x",
    ];
    expect_file!["snapshots/parse_errors.txt"].assert_eq(&transcript(&lines, |ran| ran.misused(&[])));
}

#[test]
fn invalid_service_commands_exit_with_code_2() {
    for line in [
        "service deploy qwen -- true",
        "service deploy --ready / -- true",
        "service deploy 7b --ready / -- true",
        "service deploy qwen --ready / --keep-warm 60 -- true",
        "forward qwen http",
        "forward 17 0",
    ] {
        offline(&line.split(' ').collect::<Vec<_>>()).misused(&[]);
    }
}

#[test]
fn malformed_addresses_exit_with_code_2() {
    for address in ["nonsense", "127.0.0.1", "http://127.0.0.1:7401", "a b:1", "127.0.0.1:99999"] {
        offline(&["-s", address, "queue"]).refused(2, &[address, "is not a valid address. Use host:port"]);
    }
}

#[test]
fn unreachable_servers_exit_with_code_6() {
    let what = ["no replica answered", "Connection refused", "ARES_SERVER"];
    for command in [&["queue"] as &[&str], &["submit", "--", "true"], &["show", "1"]] {
        offline(&[&["-s", "127.0.0.1:1", "--timeout", "1"], command].concat()).refused(6, &what);
    }
    let nowhere = ["-s", "no-such-host.invalid:7401", "--timeout", "1", "submit", "--", "true"];
    offline(&nowhere).refused(6, &["no-such-host.invalid:7401", "ARES_SERVER"]);
    offline(&["-s", "127.0.0.1:1", "cluster", "status"]).code(6).shows(&["DOWN"]).says(&["no replica answered"]);
}
