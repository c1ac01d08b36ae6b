//! `ares history export`: writes a cluster's events to a file, for `ares verify --history`.

use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;

use api_model::view;
use job_runtime::atomic_file::{DEFAULT_MODE, Durability, Replacement};
use proto::v1;
use serde_json::json;
use tokio_stream::StreamExt;

use crate::connect::{client, runtime};
use crate::exit::{FAILURE, Failure, Outcome, USAGE};
use crate::global::Global;

pub fn run(file: &Path, from: u64, global: &Global) -> Outcome {
    if file.exists() {
        return Err(
            Failure::new(USAGE, format!("{} already exists", file.display())).advise("choose another file name")
        );
    }
    let client = client(global)?;
    let events = runtime()?.block_on(export(&client, file, from))?;
    eprintln!("{events} events in {}", file.display());
    Ok(ExitCode::SUCCESS)
}

/// Streams the events to a temporary file, which gets its name once it is complete and durable.
async fn export(client: &proto::Client, file: &Path, from: u64) -> Result<u64, Failure> {
    let probe =
        v1::GetRequest { key: "/jobs/".to_owned(), prefix: true, keys_only: true, limit: 1, ..Default::default() };
    let to = client.get(probe).await?.revision;
    let status = client.status(v1::StatusRequest {}).await?;
    let replacement = Replacement::with_temp(file, file.with_added_extension("unfinished"), DEFAULT_MODE)?;
    let mut out = BufWriter::new(replacement.file());
    let header = history_checker::Header {
        ares_history: history_checker::FORMAT,
        cluster_id: status.cluster_id,
        generation: status.incarnation,
        from,
        to,
        from_the_beginning: from == 1 && status.incarnation == 0,
    };
    writeln!(out, "{}", json!(header))?;
    let events = write_events(client, &mut out, from, to).await?;
    out.flush()?;
    drop(out);
    replacement.commit(Durability::Contents)?;
    Ok(events)
}

async fn write_events(client: &proto::Client, out: &mut impl Write, from: u64, to: u64) -> Result<u64, Failure> {
    let mut events = 0;
    if from > to {
        return Ok(events);
    }
    let request = v1::WatchRequest { key: "/".to_owned(), prefix: true, from_revision: from, keys_only: false };
    let mut stream = client.watch(request).await?;
    loop {
        match stream.next().await {
            Some(Ok(reply)) => {
                for event in reply.events.iter().filter(|_| reply.revision <= to) {
                    writeln!(out, "{}", view::to_json(view::KeyEvent::new(event)))?;
                    events += 1;
                }
                if reply.revision >= to {
                    return Ok(events);
                }
            }
            Some(Err(status)) => return Err(proto::Error::from(proto::Failure::from(status)).into()),
            None => return Err(Failure::new(FAILURE, "the replica ended the stream").advise("export again")),
        }
    }
}
