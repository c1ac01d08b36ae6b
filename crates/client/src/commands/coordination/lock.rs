//! `ares lock`: named locks. A lock ends with its session, so only the token keeps a late writer out.

use std::process::ExitCode;
use std::time::Duration;

use api_model::view;
use job_runtime::huge_pages;
use proto::{Client, v1};
use serde_json::json;

use crate::connect::{client, runtime, user};
use crate::exit::{CONFLICT, Failure, INTERRUPTED, NOT_FOUND, Outcome, TIMED_OUT, UNAVAILABLE};
use crate::global::Global;
use crate::output::{self, Format};
use crate::process::signals::Signals;
use crate::values::duration_ms;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Locks are advisory and expire with their session: a holder that hangs or is
disconnected loses the lock after the TTL, possibly without noticing. For mutual
exclusion, send the fencing token with every write and have the storage reject
lower tokens. For files, use
`ares fence run PATH --token $ARES_LOCK_TOKEN -- COMMAND`.")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Hold a lock while running a command, which gets the fencing token in ARES_LOCK_TOKEN
    Run {
        /// Lock name, 1 to 256 bytes
        name: String,
        /// How long the session lasts without being renewed
        #[arg(long, default_value = "15s", value_name = "TIME")]
        ttl: String,
        /// Maximum time to wait for the lock
        #[arg(long, value_name = "TIME")]
        wait: Option<String>,
        /// Command to run, and its arguments
        #[arg(last = true, required = true, value_name = "COMMAND")]
        command: Vec<String>,
    },
    /// Acquire a lock in a new session and print the session ID and token; renew it with `keep-alive`
    Acquire {
        /// Lock name, 1 to 256 bytes
        name: String,
        /// How long the session lasts without being renewed
        #[arg(long, default_value = "60s", value_name = "TIME")]
        ttl: String,
        /// Maximum time to wait for the lock
        #[arg(long, value_name = "TIME")]
        wait: Option<String>,
    },
    /// Renew a session
    KeepAlive {
        /// Session ID printed by `ares lock acquire`
        session: u64,
    },
    /// Check that a token belongs to the lock's current holder; exit with 5 if not
    Validate {
        /// Lock name
        name: String,
        /// Fencing token to check
        token: u64,
    },
    /// Release a lock and end its session
    Release {
        /// Lock name
        name: String,
        /// Session ID printed by `ares lock acquire`
        session: u64,
    },
}

pub fn run(args: Args, global: Global) -> Outcome {
    let client = client(&global)?;
    runtime()?.block_on(async {
        match args.verb {
            Verb::Run { name, ttl, wait, command } => {
                let ttl_ms = duration_ms("--ttl", &ttl)?;
                hold_and_run(&client, &name, ttl_ms, wait_ms(wait)?, &command).await
            }
            Verb::Acquire { name, ttl, wait } => {
                let (ttl_ms, wait_ms) = (duration_ms("--ttl", &ttl)?, wait_ms(wait)?);
                let session_id = open(&client, ttl_ms).await?;
                let token = acquire(&client, session_id, &name, wait_ms).await?;
                match global.output {
                    Format::Table | Format::Name => println!("session {session_id} token {token}"),
                    _ => output::json(&json!({ "session": session_id, "token": token.to_string() })),
                }
                Ok(ExitCode::SUCCESS)
            }
            Verb::KeepAlive { session } => {
                let ttl_ms = client.keep_alive(v1::KeepAliveRequest { session_id: session }).await?.ttl_ms;
                if matches!(global.output, Format::Json | Format::Jsonl) {
                    output::json(&json!({ "session": session, "ttl_ms": ttl_ms }));
                }
                Ok(ExitCode::SUCCESS)
            }
            Verb::Validate { name, token } => {
                let reply = client.validate(v1::ValidateRequest { name: name.clone(), token }).await?;
                match global.output {
                    Format::Table | Format::Name => println!("{}", if reply.held { "held" } else { "not held" }),
                    _ => output::json(&view::to_json(view::LockStatus::new(&reply))),
                }
                Ok(if reply.held { ExitCode::SUCCESS } else { ExitCode::from(CONFLICT) })
            }
            Verb::Release { name, session } => {
                release(&client, session, &name).await?;
                if matches!(global.output, Format::Json | Format::Jsonl) {
                    output::json(&json!({ "released": name, "session": session }));
                }
                Ok(ExitCode::SUCCESS)
            }
        }
    })
}

fn wait_ms(text: Option<String>) -> Result<Option<u64>, Failure> {
    text.map(|text| duration_ms("--wait", &text)).transpose()
}

async fn open(client: &Client, ttl_ms: u64) -> Result<u64, Failure> {
    let request = v1::OpenSessionRequest { request_id: proto::request_id(), owner: user(), ttl_ms };
    Ok(client.open_session(request).await?.session_id)
}

/// Queues for the lock and keeps the session alive meanwhile. Ends the session if the lock is not granted.
async fn acquire(client: &Client, session_id: u64, name: &str, wait_ms: Option<u64>) -> Result<u64, Failure> {
    let waiting = stand_in_line(client, session_id, name);
    let answer = match wait_ms {
        None => waiting.await,
        Some(ms) => tokio::time::timeout(Duration::from_millis(ms), waiting).await.unwrap_or_else(|_| {
            let what = format!("lock {name:?} was not granted within {ms} ms");
            Err(Failure::new(TIMED_OUT, what).advise(format!("ares get /locks/{name} shows its holder")))
        }),
    };
    if answer.is_err() {
        end_session(client, session_id).await;
    }
    answer
}

async fn stand_in_line(client: &Client, session_id: u64, name: &str) -> Result<u64, Failure> {
    let request = v1::AcquireRequest { request_id: proto::request_id(), session_id, name: name.to_owned() };
    let mut has_announced = false;
    loop {
        let reply = client.acquire(request.clone()).await?;
        if reply.granted {
            return Ok(reply.token);
        }
        // A repeated request id gets the first answer again, "queued", so the current holder comes from a read.
        let holder = client.get(v1::GetRequest { key: format!("/locks/{name}"), ..Default::default() }).await?;
        if let Some(token) = holder.kvs.first().and_then(|kv| granted_to(&kv.value, session_id)) {
            return Ok(token);
        }
        if !has_announced {
            eprintln!("Waiting for lock {name:?}.");
            has_announced = true;
        }
        client.keep_alive(v1::KeepAliveRequest { session_id }).await?;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Ends a session, which releases its locks. If the call fails, the session ends with its TTL.
async fn end_session(client: &Client, session_id: u64) {
    let request = v1::EndSessionRequest { request_id: proto::request_id(), session_id };
    if let Err(error) = client.end_session(request).await {
        tracing::warn!(%error, session_id, "failed to close the session");
    }
}

/// The token, if the lock's JSON names this session as the holder.
fn granted_to(value: &str, session_id: u64) -> Option<u64> {
    let lock: serde_json::Value = serde_json::from_str(value).ok()?;
    let holder = lock.get("holder")?;
    let session = holder.get("session")?;
    let ours = session.as_u64() == Some(session_id) || session.as_str() == Some(&session_id.to_string());
    ours.then(|| holder.get("token")?.as_str()?.parse().ok()).flatten()
}

async fn release(client: &Client, session_id: u64, name: &str) -> Result<(), Failure> {
    let release = v1::ReleaseRequest { request_id: proto::request_id(), session_id, name: name.to_owned() };
    client.release(release).await?;
    client.end_session(v1::EndSessionRequest { request_id: proto::request_id(), session_id }).await?;
    Ok(())
}

/// Runs the command while the lock is held; kills it when the session can't be kept alive.
async fn hold_and_run(client: &Client, name: &str, ttl_ms: u64, wait_ms: Option<u64>, command: &[String]) -> Outcome {
    let mut signals = Signals::listen()?;
    let session_id = open(client, ttl_ms).await?;
    let token = tokio::select! {
        token = acquire(client, session_id, name, wait_ms) => token?,
        code = signals.next() => {
            end_session(client, session_id).await;
            return Ok(ExitCode::from(code));
        }
    };
    eprintln!("Lock {name:?} held with token {token}.");
    let spawned = tokio::process::Command::from(huge_pages::command(&command[0]))
        .args(&command[1..])
        .env("ARES_LOCK_NAME", name)
        .env("ARES_LOCK_TOKEN", token.to_string())
        .kill_on_drop(true)
        .spawn();
    let mut child = match spawned {
        Ok(child) => child,
        Err(error) => {
            end_session(client, session_id).await;
            return Err(Failure::new(NOT_FOUND, format!("{}: {error}", command[0])).advise("the lock is released"));
        }
    };
    let keeping = keep(client, session_id, ttl_ms);
    tokio::pin!(keeping);
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            // The command gets the signal as well, and the lock is held until the command has ended.
            code = signals.next() => pass_on(&child, code),
            failure = &mut keeping => {
                child.kill().await?;
                return Err(failure.advise("the command was killed because the lock may have been lost"));
            }
        }
    };
    release(client, session_id, name).await?;
    use std::os::unix::process::ExitStatusExt;
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
    Ok(ExitCode::from((code & 0xff) as u8))
}

/// Forwards the signal with this exit code to the command.
fn pass_on(child: &tokio::process::Child, code: u8) {
    let signal = if code == INTERRUPTED { rustix::process::Signal::INT } else { rustix::process::Signal::TERM };
    if let Some(pid) = child.id().and_then(|pid| rustix::process::Pid::from_raw(pid as i32)) {
        // The command may have ended already: then its status comes next.
        let _ = rustix::process::kill_process(pid, signal);
    }
}

/// Keeps the session alive; returns when it is refused, or not answered for a TTL since the last success.
async fn keep(client: &Client, session_id: u64, ttl_ms: u64) -> Failure {
    let ttl = Duration::from_millis(ttl_ms);
    let mut good = tokio::time::Instant::now();
    loop {
        tokio::time::sleep_until(good + ttl / 3).await;
        let sent = tokio::time::Instant::now();
        match tokio::time::timeout_at(good + ttl, client.keep_alive(v1::KeepAliveRequest { session_id })).await {
            Ok(Ok(_)) => good = sent,
            Ok(Err(error @ proto::Error::Refused { .. })) => return error.into(),
            Ok(Err(_)) if tokio::time::Instant::now() < good + ttl => continue,
            _ => return Failure::new(UNAVAILABLE, format!("session {session_id} could not be kept alive")),
        }
    }
}
