//! `ares cluster secure` and `ares cluster rotate`: a running cluster gets a CA, or another one. The replicas do the work; this
//! command asks for one step after the other, and can be repeated at any time.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use proto::v1::{KeyHolder, KeyStage, RenewProgress, RenewReply, RenewRequest};
use proto::{Client, Identity, Patience, reason};

use crate::connect::{local_replica, runtime, user};
use crate::exit::{CONFLICT, Failure, Outcome, sentence};
use crate::global::Global;
use crate::output::{self, Row};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Data directory of a replica on this host
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Show each replica's progress and the next step without changing anything
    #[arg(long)]
    status: bool,
}

/// How long one obstacle may block progress without --timeout. A replica with a large state starts slowly.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before an obstacle is reported.
const NOTICE_DELAY: Duration = Duration::from_secs(5);
/// Interval between requests.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Long enough for a replica to restart during a request.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Converts an open cluster into a secure one.
pub fn secure(args: Args, finish: bool, global: &Global) -> Outcome {
    let wanted = RenewRequest { finish, act: !args.status, ..RenewRequest::default() };
    if args.status {
        return status(&args.dir, &wanted, global);
    }
    let dir = args.dir.display();
    match go(&args.dir, &wanted, global)? {
        RenewProgress::Done => eprintln!(
            "The cluster is secure. Remote users must now run ares login NAME@HOST, where HOST runs a replica. \
             Assign roles there as root with ares people set NAME ROLE, and add nodes with ares invite. Take a new \
             backup: earlier ones restore an open cluster, which the agents now refuse to join."
        ),
        _ => eprintln!(
            "All replicas and nodes are ready, and nothing has changed for users yet. The last step refuses remote \
             plaintext connections, so remote users will need ares login. To continue, run: ares cluster secure \
             --dir {dir} --finish"
        ),
    }
    Ok(ExitCode::SUCCESS)
}

/// Replaces the CA and the join token.
pub fn rotate(args: Args, global: &Global) -> Outcome {
    let look = RenewRequest { rotate: true, ..RenewRequest::default() };
    if args.status {
        return status(&args.dir, &look, global);
    }
    let replicas = runtime()?.block_on(ask(&args.dir, &look))?.replicas;
    // A change under way is completed first.
    let is_under_way = replicas.iter().any(|replica| replica.stage() == KeyStage::Renewed);
    // An unresponsive replica reports no CA.
    let mut cas = replicas.into_iter().map(|replica| replica.ca).filter(|ca| !ca.is_empty() && !is_under_way);
    let replaces = cas.next().unwrap_or_default();
    go(&args.dir, &RenewRequest { replaces, act: true, ..look }, global)?;
    eprintln!(
        "The old CA, join token, access tokens and service tokens are no longer valid. Users must run ares login \
         again, programs need new tokens (ares token create, ares service token create), and login nodes need new \
         invitations (ares invite --login). Take a new backup: restoring an earlier one would make the old tokens \
         valid again."
    );
    Ok(ExitCode::SUCCESS)
}

/// Requests and reports steps until none is left.
fn go(dir: &Path, wanted: &RenewRequest, global: &Global) -> Result<RenewProgress, Failure> {
    let stall_timeout = global.timeout.map_or(STALL_TIMEOUT, Duration::from_secs);
    let runtime = runtime()?;
    let (mut last, mut since, mut is_reported) = (String::new(), Instant::now(), false);
    loop {
        let (message, failure) = match runtime.block_on(ask(dir, wanted)) {
            Ok(reply) => match reply.progress() {
                done @ (RenewProgress::Ready | RenewProgress::Done) => return Ok(done),
                RenewProgress::Moves => {
                    eprintln!("{}.", sentence(&reply.told));
                    (reply.told, None)
                }
                RenewProgress::Waits => {
                    let advice = "then run the same command again to resume";
                    (reply.told.clone(), Some(Failure::new(CONFLICT, reply.told).advise(advice)))
                }
            },
            // A replica that has just got another join token is about to start with it.
            Err(failure) if is_transient(&failure) => (failure.message.clone(), Some(failure)),
            Err(failure) => return Err(failure),
        };
        if message != last {
            (last, since, is_reported) = (message, Instant::now(), false);
        }
        if let Some(failure) = failure {
            if since.elapsed() >= stall_timeout {
                return Err(failure);
            }
            if since.elapsed() >= NOTICE_DELAY && !is_reported {
                is_reported = true;
                eprintln!("Waiting: {last}.");
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn is_transient(failure: &Failure) -> bool {
    let lasting = [reason::LEVEL_TOO_OLD, reason::CONFLICT, reason::INVALID_ARGUMENT];
    failure.code != crate::exit::USAGE
        && failure.code != crate::exit::FAILURE
        && !lasting.iter().any(|reason| reason.name == failure.reason)
}

/// Asks the replica of this directory, in plaintext as is allowed on its own machine. Its address and the join token are read
/// anew, since both may change on the way.
async fn ask(dir: &Path, wanted: &RenewRequest) -> Result<RenewReply, Failure> {
    let (env, token) = (local_replica::read(dir, "env")?, local_replica::read(dir, "join-token")?);
    let servers = env.lines().find_map(|line| line.strip_prefix("export ARES_SERVER=")).unwrap_or_default();
    let own = servers.split(',').next().unwrap_or_default().to_owned();
    let client = Client::new(vec![own], Identity::new("", token.trim())?.named(&user()));
    let client = client.with_patience(Patience { call: CALL_TIMEOUT, attempt: CALL_TIMEOUT });
    Ok(client.renew(wanted).await?)
}

fn status(dir: &Path, wanted: &RenewRequest, global: &Global) -> Outcome {
    let reply = runtime()?.block_on(ask(dir, wanted))?;
    output::rows(global.output, &["REPLICA", "API", "KEYS", "CA"], reply.replicas.iter().map(row).collect());
    eprintln!("{}.", sentence(&reply.told));
    Ok(ExitCode::SUCCESS)
}

fn row(replica: &KeyHolder) -> Row {
    let keys = match replica.stage() {
        KeyStage::Unknown => "DOWN",
        KeyStage::Open => "OPEN",
        KeyStage::Both => "READY",
        KeyStage::Secure => "SECURE",
        KeyStage::Renewed => "RENEWED",
    };
    let id = replica.replica_id.to_string();
    Row {
        json: serde_json::json!({ "replica_id": id, "api": replica.api_addr, "keys": keys, "ca": replica.ca }),
        cells: vec![id.clone(), replica.api_addr.clone(), keys.to_owned(), replica.ca.clone()],
        name: id,
    }
}
