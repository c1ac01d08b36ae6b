//! The archives in a backup. One that is lost prevents neither a backup nor a restore: only its own jobs fail.

use std::io;
use std::path::Path;

use proto::v1::UploadArchive;
use proto::{Client, Error};
use statemachine::State;
use tonic::{Code, Status};

use super::durable;
use super::store::Store;

/// Downloads the archives of a backup's state. `check_fits` may refuse an archive by its size.
pub(crate) async fn save(
    client: &Client,
    state: &State,
    backup: &Path,
    check_fits: impl Fn(u64) -> Result<(), Status>,
) -> Result<(), Status> {
    let store = Store::within(backup);
    for archive in durable(state) {
        check_fits(archive.size)?;
        // A replica whose copy turns out to be damaged replaces it.
        if download(client, &store, &archive).await.is_err() {
            download(client, &store, &archive).await?;
        }
    }
    Ok(())
}

async fn download(client: &Client, store: &Store, archive: &UploadArchive) -> Result<(), Status> {
    match client.export_upload(archive).await {
        Ok(chunks) => store.receive(archive, chunks).await,
        Err(Error::Refused { code: Code::NotFound | Code::DataLoss, message, .. }) => {
            tracing::warn!("the backup lacks upload {}: {message}", archive.digest);
            Ok(())
        }
        Err(error) => Err(Status::unavailable(error.to_string())),
    }
}

/// Counts the archives that are intact, and those that are missing. A damaged one is an error.
pub(crate) fn verify(state: &State, backup: &Path) -> io::Result<(usize, usize)> {
    let store = Store::within(backup);
    let held = store.list()?;
    let (present, missing): (Vec<_>, Vec<_>) = durable(state).into_iter().partition(|it| held.contains(&it.serial));
    present.iter().try_for_each(|archive| store.open(archive)?.verify())?;
    Ok((present.len(), missing.len()))
}

pub(crate) fn restore(state: &State, backup: &Path, dir: &Path) -> io::Result<()> {
    let (from, to) = (Store::within(backup), Store::within(dir));
    let copy = |archive: &UploadArchive| {
        let (mut reader, mut offset) = (from.open(archive)?, 0);
        while let Some(data) = reader.next_chunk()? {
            to.write(archive, offset, &data)?;
            offset += data.len() as u64;
        }
        io::Result::Ok(())
    };
    for archive in durable(state) {
        match copy(&archive) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {
                tracing::warn!(%error, "upload {} is not restored: its jobs fail unless it is sent again", archive.digest);
            }
            copied => copied?,
        }
    }
    Ok(())
}
