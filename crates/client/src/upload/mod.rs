//! `--upload`: makes an archive of a directory and sends it to the replicas.

mod archive;
mod credentials;
mod differences;
mod git;
mod git_pattern;
mod ignore_rules;
mod known_archive;
mod listing;
mod named_files;
mod paths;
mod search_paths;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use proto::upload::SendError;
use proto::{Client, reason, v1};

use crate::connect::user;
use crate::exit::{FAILURE, Failure};
use crate::job::directory;
use crate::output::progress::{Progress, bar};
use known_archive::KnownArchive;
use listing::{Listing, MAX_NAMES_SHOWN};

const MAX_NAMES_IN_PREVIEW: usize = 50;

/// Returns once the archive of `dir` is durable, and names it in the spec.
pub async fn send(
    client: &Client,
    dir: impl AsRef<Path>,
    env_files: Vec<PathBuf>,
    spec: &mut v1::JobSpec,
) -> Result<(), Failure> {
    let (listing, directory) = prepare(client, dir.as_ref(), env_files, spec).await?;
    let listing = Arc::new(listing);
    let (git_commit, summary, fingerprint) = tokio::try_join!(
        in_thread(&listing, |listing| listing.repository.as_deref().and_then(git::commit)),
        in_thread(&listing, |listing| listing.summary(MAX_NAMES_SHOWN)),
        in_thread(&listing, |listing| known_archive::fingerprint(listing, SystemTime::now())),
    )?;
    let (digest, has_sent) = store(client, &listing, fingerprint).await?;
    eprintln!("{} {summary}.", if has_sent { "Uploaded" } else { "Already uploaded:" });
    spec.body.get_or_insert_default().upload =
        Some(v1::Upload { digest, directory, git_commit: git_commit.unwrap_or_default() });
    Ok(())
}

/// Meanwhile the connections keep answering pings.
async fn in_thread<T: Send + 'static>(listing: &Arc<Listing>, work: fn(&Listing) -> T) -> std::io::Result<T> {
    let listing = listing.clone();
    Ok(tokio::task::spawn_blocking(move || work(&listing)).await?)
}

/// Returns the digest of the listing's archive once the cluster has that, and whether any of it had to be sent.
async fn store(
    client: &Client,
    listing: &Arc<Listing>,
    fingerprint: Option<String>,
) -> Result<(String, bool), Failure> {
    let known = fingerprint.as_ref().and_then(|fingerprint| KnownArchive::find(&listing.root, fingerprint));
    if let Some(KnownArchive { digest, size, .. }) = known {
        let request = v1::PutUploadRequest { user: user(), digest: digest.clone(), size, ..Default::default() };
        // A refusal comes again below, and then has its advice.
        if client.put_upload(&request).await.is_ok_and(|reply| reply.durable) {
            return Ok((digest, false));
        }
    }
    let (archive, digest) = in_thread(listing, archive::pack).await??;
    let size = archive.metadata()?.len();
    let mut progress = Progress::new();
    let show = |received: u64| progress.now_and_then(|| bar(received >> 10, size >> 10, "KiB uploaded"));
    let has_sent =
        proto::upload::send(client, &user(), &digest, &archive, show).await.map_err(|error| match error {
            SendError::Cluster(error) if error.reason() == reason::LIMIT.name => {
                Failure::from(error).advise(listing.size_advice("--upload-quota"))
            }
            SendError::Cluster(error) => error.into(),
            SendError::Archive(error) => error.into(),
        })?;
    if let Some(fingerprint) = fingerprint
        && let Err(error) = (KnownArchive { fingerprint, digest: digest.clone(), size }).save(&listing.root)
    {
        tracing::debug!(%error, "failed to cache the digest of the upload");
    }
    Ok((digest, has_sent))
}

/// For a dry run: makes the same checks, and takes the upload out of the spec.
pub async fn preview(
    client: &Client,
    dir: impl AsRef<Path>,
    env_files: Vec<PathBuf>,
    spec: &mut v1::JobSpec,
) -> Result<(), Failure> {
    let (listing, _) = prepare(client, dir.as_ref(), env_files, spec).await?;
    eprintln!("Would upload {}.", listing.summary(MAX_NAMES_IN_PREVIEW));
    spec.body.get_or_insert_default().upload = None;
    Ok(())
}

/// Also returns where the job starts within the archive, which replaces the spec's working directory.
async fn prepare(
    client: &Client,
    dir: &Path,
    env_files: Vec<PathBuf>,
    spec: &mut v1::JobSpec,
) -> Result<(Listing, String), Failure> {
    let root = dir.canonicalize().ok().filter(|root| root.is_dir()).ok_or_else(|| {
        Failure::usage(format!("--upload {dir:?} is not a directory"))
            .advise("use --upload . for the current directory")
    })?;
    let limits = client.get_policy(v1::GetPolicyRequest::default()).await?.uploads.unwrap_or_default();
    let listing = tokio::task::spawn_blocking(move || Listing::new(root, &env_files, limits))
        .await
        .map_err(std::io::Error::from)??;
    let body = spec.body.get_or_insert_default();
    let start = start_directory(&listing, &std::mem::take(&mut body.cwd))?;
    body.cwd_inode = 0;
    if body.workdir.is_empty() {
        named_files::check(&listing, &start, body)?;
    }
    search_paths::relocate(&listing, &start, &mut body.env);
    search_paths::relocate(&listing, &start, &mut body.container_env);
    differences::check(&listing, &start, body)?.iter().for_each(|warning| eprintln!("{warning}"));
    let directory = start.to_str().ok_or_else(|| Failure::usage(format!("the name of {start:?} is not UTF-8")))?;
    Ok((listing, directory.to_owned()))
}

/// The place of `--chdir` in the archive, or that of the current directory, or else the top.
fn start_directory(listing: &Listing, chdir: &str) -> Result<PathBuf, Failure> {
    let start = if chdir.is_empty() { directory::current()? } else { chdir.into() };
    match start.canonicalize().unwrap_or_default().strip_prefix(&listing.root) {
        Ok(path) if path.as_os_str().is_empty() || listing.entries.contains_key(path) => Ok(path.to_owned()),
        Err(_) if chdir.is_empty() => Ok(PathBuf::new()),
        _ => Err(Failure::usage(format!("the job would start in {start:?}, which is not part of the upload"))
            .advise("choose an uploaded directory with --chdir")),
    }
}

fn unreadable(error: impl std::fmt::Display) -> Failure {
    Failure::new(FAILURE, format!("cannot upload {error}")).advise("correct that, or exclude it in .aresignore")
}
