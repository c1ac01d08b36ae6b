//! `ares verify`: checks the invariants of a running cluster, or of an exported history.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use api_model::view;
use history_checker::{Counterexample, Counts, Judgement};
use proto::v1::audit_client::AuditClient;
use proto::{Client, Identity, reason, v1};
use serde_json::json;
use tokio::task::JoinSet;
use trust::AccessToken;

use crate::connect::calls::leader_status;
use crate::connect::{access_token, answer_of, client, runtime, servers, tls, users_ca};
use crate::exit::{FAILURE, Failure, Outcome, UNAVAILABLE};
use crate::global::Global;
use crate::output::{self, Format, Row};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Without --history, checks the running cluster. Each replica takes its state at
the same log entry, checks all invariants and recomputes its digest from every
record. The check passes if all replicas respond, all invariants hold and the
digests match.")]
pub struct Args {
    /// Check a file instead of the running cluster: the output of `ares history export` or
    /// `ares watch / --prefix -o jsonl`
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
}

/// A replica with a million jobs needs some seconds.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(120);
/// Attempts per replica that rejects the token: followers learn of a new token shortly after the leader.
const MAX_ATTEMPTS: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(200);

pub fn run(args: Args, global: Global) -> Outcome {
    match args.history {
        Some(file) => verify_history(&file, &global),
        None => verify_cluster(&global),
    }
}

/// A member and its answer.
type MemberResponse = (v1::Member, Result<v1::VerifyStateReply, proto::Error>);

fn verify_cluster(global: &Global) -> Outcome {
    let client = client(global)?;
    let has_token = access_token::token(&servers(global)?, users_ca()?)?.is_some();
    let answers = runtime()?.block_on(ask_all(&client, has_token))?;
    output::rows(global.output, &HEADS, answers.iter().map(row).collect());
    let pass = verdict(&answers)?;
    if matches!(global.output, Format::Table) {
        println!("{pass}");
    }
    Ok(ExitCode::SUCCESS)
}

/// The line for a sound cluster; otherwise the worst problem.
fn verdict(answers: &[MemberResponse]) -> Result<String, Failure> {
    let judged: Vec<_> = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok()).collect();
    let wrong = |what: String| Err(Failure::new(FAILURE, what).advise(KEEP_EVIDENCE));
    if let Some(reply) = judged.iter().find(|reply| !reply.broken.is_empty()) {
        return wrong(format!("replica {} violates {}: {}", reply.replica_id, reply.broken, reply.detail));
    }
    if let Some(reply) = judged.iter().find(|reply| reply.digest != reply.running_digest) {
        return wrong(format!("replica {}'s running digest does not match its records", reply.replica_id));
    }
    if let Some(other) =
        judged.iter().find(|reply| (reply.index, &reply.digest) != (judged[0].index, &judged[0].digest))
    {
        return wrong(format!(
            "replicas {} and {} differ at entry {}",
            judged[0].replica_id, other.replica_id, other.index
        ));
    }
    if judged.is_empty() || judged.len() < answers.len() {
        let what = format!(
            "{} of {} replicas did not respond and were not verified",
            answers.len() - judged.len(),
            answers.len()
        );
        return Err(Failure::new(UNAVAILABLE, what).advise("see ares cluster status for details"));
    }
    let (replicas, index) = (judged.len(), judged[0].index);
    Ok(format!("PASS: all invariants hold on {replicas} replicas at entry {index}, and their digests are the same"))
}

const KEEP_EVIDENCE: &str =
    "this is a bug: keep the replicas' directories, and report it with the output of ares history export";

/// Marks a point of the log, and asks every member to check its state there.
async fn ask_all(client: &Client, has_token: bool) -> Result<Vec<MemberResponse>, Failure> {
    let request_id = proto::request_id();
    client.mark_state(v1::MarkStateRequest { request_id: request_id.clone() }).await?;
    let members = leader_status(client).await?.members;
    let request = v1::VerifyStateRequest { request_id };
    if has_token || !client.is_encrypted() || members.len() == 1 {
        return ask_each(client, members, &request).await;
    }
    // Only the local replica can authenticate a local account.
    let (known, name) = with_token(client).await?;
    let answers = ask_each(&known, members, &request).await;
    // If revocation fails, the token expires anyway.
    let _ = client.revoke_token(v1::RevokeTokenRequest { request_id: proto::request_id(), name }).await;
    answers
}

/// A client that each replica knows as the same person, and the name of its new token.
async fn with_token(client: &Client) -> Result<(Client, String), Failure> {
    let failed = |error: String| Failure::new(FAILURE, error);
    let secret = trust::generate_secret().map_err(|error| failed(error.to_string()))?;
    let request = v1::CreateTokenRequest {
        request_id: proto::request_id(),
        secret_hash: trust::hash(secret.as_bytes()).to_vec().into(),
        lasts_ms: 2 * VERIFY_TIMEOUT.as_secs() * 1_000,
        ..Default::default()
    };
    let made = client.create_token(request).await?;
    let token = AccessToken::new(made.ca.parse().map_err(failed)?, secret);
    let identity = Identity::default().trusting(tls(Some(token.ca))?).holding(&token);
    Ok((Client::new(client.servers(), identity), made.token.unwrap_or_default().name))
}

async fn ask_each(
    client: &Client,
    members: Vec<v1::Member>,
    request: &v1::VerifyStateRequest,
) -> Result<Vec<MemberResponse>, Failure> {
    let mut checks = JoinSet::new();
    for member in members {
        let (mut replica, request) = (AuditClient::new(client.transport(&member.api_addr)?), request.clone());
        checks.spawn(async move {
            let mut tries = 1;
            loop {
                let answer = answer_of(&member.api_addr, VERIFY_TIMEOUT, replica.verify_state(request.clone())).await;
                match answer {
                    Err(error) if error.reason() == reason::LOGIN_NEEDED.name && tries < MAX_ATTEMPTS => tries += 1,
                    answer => return (member, answer),
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
    }
    let mut answers = checks.join_all().await;
    answers.sort_by_key(|(member, _)| member.replica_id);
    Ok(answers)
}

const HEADS: [&str; 8] = ["REPLICA", "ADDRESS", "ENTRY", "REVISION", "JOBS", "LEASES", "DIGEST", "NOTE"];

fn row((member, answer): &MemberResponse) -> Row {
    let name = member.replica_id.to_string();
    match answer {
        Ok(reply) => {
            let note = if reply.broken.is_empty() { "" } else { &reply.broken };
            let cells = [
                &name,
                &member.api_addr,
                &reply.index.to_string(),
                &reply.revision.to_string(),
                &reply.jobs.to_string(),
                &reply.leases.to_string(),
                &reply.digest,
                note,
            ];
            Row {
                cells: cells.map(str::to_owned).to_vec(),
                json: view::to_json(view::Verification::new(member, reply)),
                name,
            }
        }
        Err(error) => Row {
            cells: [&name, &member.api_addr, "", "", "", "", "", &error.to_string()].map(str::to_owned).to_vec(),
            json: json!({ "replica_id": name, "address": member.api_addr, "error": error.to_string() }),
            name,
        },
    }
}

/// Checks a file with a model that shares no code with the cluster (crate `history-checker`).
fn verify_history(file: &Path, global: &Global) -> Outcome {
    let path = file.display();
    let file = File::open(file).map_err(|error| Failure::new(FAILURE, format!("{path}: {error}")))?;
    let judged = history_checker::judge(BufReader::new(file));
    match judged.map_err(|error| Failure::new(FAILURE, format!("{path}: {error}")))? {
        Judgement::Holds(counts) => {
            print_pass(&counts, global.output);
            Ok(ExitCode::SUCCESS)
        }
        Judgement::Broken(counterexample) => {
            print_fail(&counterexample, global.output);
            Ok(ExitCode::from(FAILURE))
        }
    }
}

fn print_pass(counts: &Counts, format: Format) {
    match format {
        Format::Json | Format::Jsonl => output::json(&json!({ "verdict": "PASS", "seen": counts })),
        Format::Name => println!("PASS"),
        Format::Table => {
            println!(
                "PASS: revisions {} to {}, {} events, {} jobs, {} grants, {} results, {} GPUs",
                counts.first_revision,
                counts.last_revision,
                counts.events,
                counts.jobs,
                counts.grants,
                counts.results,
                counts.gpus
            );
            if !counts.from_the_beginning {
                println!("The history is incomplete: events before its start were not checked.");
            }
            if counts.handed_on > 0 {
                println!(
                    "Not checked: {} GPUs were reassigned while the rest of their job still held its lease.",
                    counts.handed_on
                );
            }
        }
    }
}

fn print_fail(counterexample: &Counterexample, format: Format) {
    match format {
        Format::Json | Format::Jsonl => output::json(&json!({ "verdict": "FAIL", "counterexample": counterexample })),
        Format::Name => println!("FAIL"),
        Format::Table => format!("FAIL: {counterexample}").lines().for_each(|line| println!("{line}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(replica_id: u64, digest: &str) -> MemberResponse {
        let member = v1::Member { replica_id, ..Default::default() };
        let (digest, running_digest) = (digest.to_owned(), digest.to_owned());
        (member, Ok(v1::VerifyStateReply { replica_id, index: 9, digest, running_digest, ..Default::default() }))
    }

    fn change(answer: &mut MemberResponse, change: impl FnOnce(&mut v1::VerifyStateReply)) {
        change(answer.1.as_mut().expect("it answered"));
    }

    #[test]
    fn verify_passes_only_if_all_replicas_respond_with_equal_digests() {
        let good = || vec![answer(1, "aa"), answer(2, "aa"), answer(3, "aa")];
        assert!(verdict(&good()).expect("well").starts_with("PASS: all invariants hold on 3 replicas at entry 9"));
        let failed = |answers: &[MemberResponse], code: u8, text: &str| {
            let failure = verdict(answers).expect_err(text);
            assert!(failure.code == code && failure.message.contains(text), "{}", failure.message);
            assert_eq!(code == UNAVAILABLE, failure.advice.contains("ares cluster status"), "{}", failure.advice);
        };
        let mut broken = good();
        change(&mut broken[1], |reply| reply.broken = "result_once".to_owned());
        failed(&broken, FAILURE, "replica 2 violates result_once");
        let mut stale = good();
        change(&mut stale[2], |reply| reply.running_digest = "bb".to_owned());
        failed(&stale, FAILURE, "replica 3's running digest");
        failed(&[answer(1, "aa"), answer(2, "ab")], FAILURE, "replicas 1 and 2 differ");
        let mut silent = good();
        silent[0].1 = Err(proto::Error::Unreachable("no answer".to_owned()));
        failed(&silent, UNAVAILABLE, "1 of 3 replicas");
        // Replicas that differ are worse than a missing answer.
        silent[1] = answer(2, "ff");
        failed(&silent, FAILURE, "differ");
    }
}
