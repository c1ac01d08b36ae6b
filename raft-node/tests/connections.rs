//! Calls as other implementations of gRPC send them.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use proto::wire::Channel;
use proto::{Rpc, unary, v1};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::relay::{replica, submit};

/// `SubmitJob` with these bytes, each in a frame of its own; `None` is a pause without an end.
async fn send(to: &Channel, says: &[(&'static str, &str)], pieces: &[Option<&[u8]>]) -> Result<u64, Code> {
    let frame = async |piece: Option<Bytes>| match piece {
        Some(piece) => Ok::<_, Status>(Frame::data(piece)),
        None => std::future::pending().await,
    };
    let pieces: Vec<_> = pieces.iter().map(|piece| piece.map(Bytes::copy_from_slice)).collect();
    let body = Body::new(StreamBody::new(stream::iter(pieces).then(frame)));
    let mut request = unary::request(Rpc::JobsSubmitJob, Bytes::new()).map(|_| body);
    for (name, value) in says {
        request.headers_mut().insert(*name, value.parse().expect("plain ASCII"));
    }
    let answer = to.clone().oneshot(request).await.expect("it answers");
    let reply = unary::answered::<v1::SubmitJobReply, _>(answer, 1 << 20).await;
    reply.map(|reply| reply.into_inner().job_id).map_err(|status| status.code())
}

fn submission(bytes: usize) -> Bytes {
    let body = v1::Body { argv: vec!["echo".to_owned(), "x".repeat(bytes)], ..Default::default() };
    unary::framed(&v1::SubmitJobRequest::new(v1::JobSpec { body: Some(body), ..Default::default() }, "u"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_submission_counts_however_it_is_cut_and_a_faulty_one_changes_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let leader = replica(&dir, "first", None).await;
    let leads = async { while submit(&leader, false).await.is_err() {} };
    tokio::time::timeout(Duration::from_secs(30), leads).await.expect("it leads");
    let to = Channel::lazy(&leader.api_addr, Duration::from_secs(30), None).expect("an address");

    let sound = submission(10);
    let (compressed, no_message) = ([&[1], &sound[1..]].concat(), [0, 0, 0, 0, 1, 0xff]);
    assert_eq!(send(&to, &[], &[Some(&compressed)]).await, Err(Code::Internal));
    assert_eq!(send(&to, &[("grpc-encoding", "gzip")], &[Some(&sound)]).await, Err(Code::Unimplemented));
    assert_eq!(send(&to, &[], &[Some(&no_message)]).await, Err(Code::Internal));
    assert_eq!(send(&to, &[], &[Some(&sound[..20])]).await, Err(Code::Internal));
    assert_eq!(send(&to, &[], &[]).await, Err(Code::Internal));
    assert_eq!(send(&to, &[], &[Some(&submission(5 << 20))]).await, Err(Code::OutOfRange));
    assert_eq!(send(&to, &[("grpc-timeout", "50m")], &[Some(&sound), None]).await, Err(Code::Cancelled));

    assert_eq!(send(&to, &[("grpc-encoding", "identity")], &[Some(&submission(10))]).await, Ok(2));
    assert_eq!(send(&to, &[("grpc-timeout", "1H")], &[Some(&sound)]).await, Ok(3));
    for at in 0..=sound.len() {
        assert_eq!(send(&to, &[], &[Some(&sound[..at]), Some(&sound[at..])]).await, Ok(3), "cut at {at}");
    }
    assert_eq!(send(&to, &[], &[Some(&submission(100_000))]).await, Ok(4));
    leader.stop().await;
}
