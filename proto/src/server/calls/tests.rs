use http_body_util::{BodyExt, StreamBody};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::*;
use crate::{Failure, v1};

const GRPC: Protocol = Protocol::Grpc(None);
const MIB: usize = 1 << 20;

fn grant(user: &str) -> Grant {
    Grant { user: user.to_owned(), ..Default::default() }
}

fn pipe() -> (mpsc::UnboundedSender<Vec<u8>>, Body) {
    let (sender, chunks) = mpsc::unbounded_channel::<Vec<u8>>();
    let frames = UnboundedReceiverStream::new(chunks).map(|data| Ok::<_, Status>(Frame::data(Bytes::from(data))));
    (sender, Body::new(StreamBody::new(frames)))
}

fn prefix(length: usize) -> Vec<u8> {
    [&[0][..], &u32::try_from(length).unwrap().to_be_bytes()].concat()
}

async fn status_of(response: &mut Body) -> Code {
    let frame = response.frame().await.unwrap().unwrap();
    Status::from_header_map(frame.trailers_ref().unwrap()).unwrap().code()
}

#[test]
fn a_user_at_the_call_limit_affects_no_other() {
    let calls = Calls::new(1, MIB);
    let response = calls.admit_user(grant("alice"), GRPC).unwrap().response(pipe().1);
    let step = calls.admit_anonymous("host", Protocol::Grpc(Some(Rpc::AgentStepsTalk))).unwrap();
    assert_eq!(calls.admit_user(grant("alice"), GRPC).err().unwrap().code(), Code::ResourceExhausted);
    assert_eq!(calls.promote(&step, "host", Some(grant("alice"))).unwrap_err().code(), Code::Unavailable);
    assert!(calls.admit_user(grant("bob"), GRPC).is_ok());
    drop(response);
    assert!(calls.promote(&step, "host", Some(grant("alice"))).is_ok());
}

#[tokio::test(start_paused = true)]
async fn an_anonymous_first_message_has_a_size_limit_and_a_deadline() {
    let calls = Calls::new(1, MIB);
    for (sent, code) in
        [(vec![], Code::DeadlineExceeded), (prefix(9), Code::DeadlineExceeded), (prefix(MIB), Code::InvalidArgument)]
    {
        let (client, body) = pipe();
        let mut body = calls.admit_anonymous("host", GRPC).unwrap().request(body, FirstMessage::SMALL);
        client.send(sent).unwrap();
        assert_eq!(peek_permit(Rpc::AgentStepsTalk, &mut body).await.unwrap_err().code(), code);
        assert!(client.is_closed());
    }
    let (call, (client, body)) = (calls.admit_anonymous("host", Protocol::Grpc(Some(Rpc::ClusterStatus))), pipe());
    client.send(prefix(0)).unwrap();
    let unterminated = call.unwrap().request(body, FirstMessage::SMALL).collect().await;
    assert_eq!(unterminated.unwrap_err().code(), Code::DeadlineExceeded);
}

#[tokio::test(start_paused = true)]
async fn message_boundaries_are_found_across_any_frame_split() {
    let permit = Some(v1::Permit { terms: "terms".into(), ..Default::default() });
    let first = v1::InputPiece { permit: permit.clone(), ..Default::default() }.encode_to_vec();
    let sent = [prefix(first.len()), first, prefix(0), prefix(MIB)].concat();
    for size in 1..=sent.len() {
        let (calls, (client, body)) = (Calls::new(1, MIB), pipe());
        let call = calls.admit_anonymous("host", GRPC).unwrap();
        let mut body = call.request(body, FirstMessage::SMALL);
        sent.chunks(size).for_each(|chunk| client.send(chunk.to_vec()).unwrap());
        assert_eq!(peek_permit(Rpc::AgentLogsSendInput, &mut body).await.unwrap(), permit);
        calls.promote(&call, "host", Some(grant("alice"))).unwrap();
        let mut received = Vec::new();
        while let Ok(frame) = tokio::time::timeout(Duration::from_secs(3_600), body.frame()).await {
            received.extend(frame.unwrap().unwrap().into_data().unwrap());
        }
        assert_eq!(received, sent);
        assert_eq!(calls.users.bytes.of("alice").available_permits(), 0);
        assert_eq!(calls.anonymous.bytes.of("host").available_permits(), MAX_ANONYMOUS_BYTES);
    }
}

#[tokio::test]
async fn unread_responses_and_requests_share_the_byte_limit() {
    let calls = Calls::new(9, MIB);
    let call = || calls.admit_user(grant("alice"), GRPC).unwrap();
    let with = |data| {
        let (sender, body) = pipe();
        sender.send(data).unwrap();
        body
    };
    let unread = call().response(with(vec![0; MIB])).frame().await;
    assert_eq!(status_of(&mut call().response(with(vec![0; MIB]))).await, Code::Unavailable);
    assert!(call().response(with(vec![0; 99])).frame().await.unwrap().unwrap().is_data());
    let refusal = call().request(with(prefix(1)), FirstMessage::SMALL).frame().await.unwrap().unwrap_err();
    assert_eq!(Failure::from(refusal).reason, reason::BUSY.name);
    drop(unread);
    assert!(call().request(with(prefix(MIB)), FirstMessage::SMALL).frame().await.unwrap().is_ok());
}

#[tokio::test]
async fn the_server_can_end_a_stalled_call_without_polling_it() {
    let calls = Calls::new(9, RECEIVE_WINDOW_BYTES);
    let open = || {
        let (call, (client, request), (handler, response)) =
            (calls.admit_user(grant("alice"), GRPC).unwrap(), pipe(), pipe());
        ([client, handler], call.request(request, FirstMessage::SMALL), call.response(response))
    };
    let ((ends, mut request, mut response), mut excess) = (open(), open());
    assert!(calls.sweep().is_empty());
    assert_eq!(status_of(&mut excess.2).await, Code::Unavailable);
    assert!(!ends.iter().any(|end| end.is_closed()));
    calls.sweep()[0].abort(&Status::permission_denied(""));
    assert!(ends.iter().all(|end| end.is_closed()));
    assert_eq!(request.frame().await.unwrap().unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(status_of(&mut response).await, Code::PermissionDenied);
    assert!(response.frame().await.is_none());
}
