//! `ares watch`: follows changes of the keyspace without gaps, also when the replica changes.

use std::process::ExitCode;
use std::time::Duration;

use api_model::view;
use proto::v1;
use tokio_stream::StreamExt;

use crate::connect::{client, runtime};
use crate::exit::{Failure, Outcome, UNAVAILABLE};
use crate::global::Global;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Key to watch, such as /state/1 (see `ares help get`)
    key: String,
    /// Match all keys that start with KEY
    #[arg(long)]
    prefix: bool,
    /// Print keys without their values
    #[arg(long)]
    keys_only: bool,
    /// Start at this revision; fails if it has been compacted [default: new changes only]
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "REVISION")]
    from: u64,
    /// Exit after this many changes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

pub fn run(args: Args, global: Global) -> Outcome {
    let client = client(&global)?;
    runtime()?.block_on(async {
        let mut from = args.from;
        let mut left = args.count.unwrap_or(u64::MAX);
        loop {
            let request = v1::WatchRequest {
                key: args.key.clone(),
                prefix: args.prefix,
                from_revision: from,
                keys_only: args.keys_only,
            };
            let mut stream = client.watch(request).await.map_err(|error| resumable(error.into(), from))?;
            loop {
                match stream.next().await {
                    Some(Ok(reply)) => {
                        for event in &reply.events {
                            print(event, args.keys_only, global.output);
                            left -= 1;
                            if left == 0 {
                                return Ok(ExitCode::SUCCESS);
                            }
                        }
                        from = reply.revision + 1;
                    }
                    // Refusals such as COMPACTED are final; after a broken stream another replica continues.
                    Some(Err(status)) => match proto::Error::from(proto::Failure::from(status)) {
                        refused @ proto::Error::Refused { .. } if is_final(&refused) => {
                            return Err(resumable(refused.into(), from));
                        }
                        _ => break,
                    },
                    None => break,
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
}

/// If no replica answers, adds the option that continues later without a gap.
fn resumable(failure: Failure, from: u64) -> Failure {
    if failure.code == UNAVAILABLE && from > 0 {
        let advice = format!("{}; use --from {from} to resume without missing events", failure.advice);
        return failure.advise(advice);
    }
    failure
}

fn is_final(error: &proto::Error) -> bool {
    matches!(error, proto::Error::Refused { code, .. } if *code != tonic::Code::Unavailable)
        && error.reason() != proto::reason::REVISION_NOT_LOCAL.name
}

fn print(event: &v1::KeyEvent, keys_only: bool, format: Format) {
    match format {
        Format::Json | Format::Jsonl => output::data_line(view::to_json(view::KeyEvent::new(event))),
        Format::Name => output::data_line(&event.key),
        Format::Table => {
            let kind = if event.deleted { "DELETE" } else { "PUT" };
            output::data_line(format!("{} {kind} {}", event.mod_revision, event.key));
            if !keys_only && !event.deleted {
                output::data_line(&event.value);
            }
        }
    }
}
