//! Proxies a job's standard input to the shim of rank 0, which holds the pipe ([`crate::shim::stdio::input`]).

use std::io;
use std::os::fd::OwnedFd;

use proto::v1::{InputPiece, InputWanted};
use proto::{error, reason};
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::steps::{pass, receive, register};
use crate::agent::data_dir::attempts::Attempts;
use crate::ipc::record;
use crate::shim::steps::socket;

/// In the attempt's directory.
const SOCKET: &str = "stdin";
const MAX_PIECE_BYTES: usize = socket::MAX_PACKET_BYTES / 2;

/// Creates the socket on which the shim accepts input. Call it before the rank's control page is created.
pub fn listen(attempts: &Attempts, token: u64) -> io::Result<OwnedFd> {
    let dir = attempts.dir(token);
    // An earlier agent may have died while it launched this attempt.
    let _ = std::fs::remove_file(dir.join(SOCKET));
    socket::open(&dir, SOCKET)
}

/// `None` = the attempt is not here yet; `Some(Ok(None))` = it has ended.
pub fn connect(attempts: &Attempts, token: u64) -> Option<Result<Option<OwnedFd>, Status>> {
    let is_launched = attempts.rank_dir(token, 0).join(record::CONTROL).exists();
    Some(match socket::connect_to(&attempts.dir(token), SOCKET) {
        Ok(shim) => Ok(Some(shim)),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(None),
        Err(_) if !is_launched => return None,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(error::refusal(
            reason::CONFLICT,
            format!("attempt {token} reads no input: it was submitted without stdin, or started by an older agent"),
        )),
        Err(error) => Err(Status::unavailable(format!("the input of attempt {token}: {error}"))),
    })
}

/// Returns once the shim has accepted the client, and relays in the background until either disconnects.
pub async fn forward(
    shim: OwnedFd,
    first: InputPiece,
    pieces: Streaming<InputPiece>,
    wanted: mpsc::Sender<Result<InputWanted, Status>>,
) -> Result<(), Status> {
    let shim = register(shim)?;
    let InputPiece { token, gives_back, client_id, .. } = first;
    let can_resume = !client_id.is_empty();
    let handshake = async {
        pass(&shim, &InputPiece { token, client_id, ..Default::default() }).await?;
        receive::<InputWanted>(&shim).await
    };
    // If the attempt has ended meanwhile, the client has missed nothing.
    let Ok(response) = handshake.await else { return Ok(()) };
    if response.resume_at.is_none() {
        let text = format!("the attempt with token {token} already reads its input from another client");
        return Err(error::refusal(reason::CONFLICT, text));
    }
    if can_resume {
        let _ = wanted.send(Ok(response)).await;
    }
    tokio::spawn(async move {
        let download = async {
            while let Ok(message) = receive::<InputWanted>(&shim).await {
                if message.is_over && !gives_back || wanted.send(Ok(message)).await.is_err() {
                    break;
                }
            }
        };
        tokio::pin!(download);
        tokio::select! {
            () = &mut download => {}
            // Unless the client is gone, it still needs the shim's last message.
            is_complete = upload(&shim, token, pieces) => if is_complete.unwrap_or(true) {
                download.await;
            },
        }
    });
    Ok(())
}

/// Returns whether the client sent the end of its input. Each packet has the token, since an empty one means a disconnect.
async fn upload(shim: &AsyncFd<OwnedFd>, token: u64, mut pieces: Streaming<InputPiece>) -> io::Result<bool> {
    while let Ok(Some(InputPiece { data, .. })) = pieces.message().await {
        if data.is_empty() {
            pass(shim, &InputPiece { token, ..Default::default() }).await?;
            return Ok(true);
        }
        for chunk in data.chunks(MAX_PIECE_BYTES) {
            pass(shim, &InputPiece { token, data: data.slice_ref(chunk), ..Default::default() }).await?;
        }
    }
    Ok(false)
}
