//! Submits held jobs with uploads during the faults. Afterwards, each acknowledged one must run with its own content.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use proto::{Client, v1};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::submissions::Ack;
use crate::cluster::{Cluster, shell_job};
use crate::verdict::Verdict;

const USER: &str = "uploader";
const INTERVAL: Duration = Duration::from_secs(2);
/// Keeps a long run within the replicas' small disks.
const MAX_UPLOADS: usize = 300;
/// One archive in this many spans several chunks.
const LARGE_EVERY: usize = 16;
const JOB_TIMEOUT: Duration = Duration::from_secs(90);

pub struct Uploader {
    stop: watch::Sender<()>,
    task: JoinHandle<io::Result<Vec<Ack>>>,
}

impl Uploader {
    pub fn start(client: Client, seed: u64, on: &Handle) -> Self {
        let (stop, mut stopped) = watch::channel(());
        let task = on.spawn(async move {
            let (dir, mut rng, mut acks) = (tempfile::tempdir()?, StdRng::seed_from_u64(seed), Vec::new());
            for nth in 1..=MAX_UPLOADS {
                let mut content = vec![0u8; if nth.is_multiple_of(LARGE_EVERY) { 1_200_000 } else { 1_000 }];
                rng.fill(&mut content[..]);
                acks.extend(submit(&client, dir.path(), &content).await?);
                if tokio::time::timeout(INTERVAL, stopped.changed()).await.is_ok() {
                    break;
                }
            }
            Ok(acks)
        });
        Self { stop, task }
    }

    pub async fn finish(self, cluster: &Cluster, verdict: &mut Verdict) {
        drop(self.stop);
        match self.task.await {
            Ok(Ok(acks)) if !acks.is_empty() => {
                verdict.figure("uploads acknowledged", acks.len());
                verdict
                    .check(all_succeed(&cluster.client(), &acks).await.map_err(|why| format!("uploads_kept: {why}")));
            }
            other => verdict.empty.push(format!("no upload was acknowledged: {other:?}")),
        }
    }
}

/// `None` if the outcome is unknown.
async fn submit(client: &Client, dir: &Path, content: &[u8]) -> io::Result<Option<Ack>> {
    let (archive, sha256) = (dir.join("archive"), |bytes: &[u8]| hex::encode(trust::hash(bytes)));
    fs::write(dir.join("content"), content)?;
    if !Command::new("tar").args(["-czf", "archive", "content"]).current_dir(dir).status()?.success() {
        return Err(io::Error::other("tar failed"));
    }
    let digest = sha256(&fs::read(&archive)?);
    if proto::upload::send(client, USER, &digest, &File::open(archive)?, drop).await.is_err() {
        return Ok(None);
    }
    let mut job = v1::JobSpec { hold: true, ..shell_job(&format!("sha256sum content | grep {}", sha256(content))) };
    job.body.get_or_insert_default().upload = Some(v1::Upload { digest, ..Default::default() });
    let request = v1::SubmitJobRequest::new(job, USER);
    let reply = client.submit_job(&request).await;
    Ok(reply.ok().map(|reply| Ack { job_id: reply.job_id, request, at: Instant::now() }))
}

async fn all_succeed(client: &Client, acks: &[Ack]) -> Result<(), String> {
    for &Ack { job_id, .. } in acks {
        let release =
            v1::SteerJobRequest { request_id: proto::request_id(), job_id, user: USER.into(), ..Default::default() };
        client.release_job(release).await.map_err(|error| format!("job {job_id}: {error}"))?;
    }
    for &Ack { job_id, .. } in acks {
        let deadline = Instant::now() + JOB_TIMEOUT;
        loop {
            let job = client.get_job(v1::GetJobRequest::of(job_id)).await;
            match job.as_ref().ok().and_then(|job| job.result.as_ref()) {
                Some(result) if result.outcome == "SUCCEEDED" => break,
                None if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(100)).await,
                _ => return Err(format!("job {job_id} did not succeed: {job:?}")),
            }
        }
    }
    Ok(())
}
