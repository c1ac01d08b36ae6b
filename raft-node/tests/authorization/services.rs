//! A service's template is checked and redacted like a job, and a tunnel reaches only the owner that it names.

use futures::{StreamExt, stream};
use proto::v1;
use proto::v1::services_client::ServicesClient;
use statemachine::record::Role;
use tonic::Request;

use super::fixture::{HOUR_MS, Site};
use super::{Caller, reason};

pub fn deployment(name: &str, change: impl FnOnce(&mut v1::Body)) -> v1::DeployServiceRequest {
    let env = [("KEY".to_owned(), "secret-value".to_owned())].into();
    let mut body = v1::Body { argv: vec!["private-command".into()], env, ready: "/".into(), ..Default::default() };
    change(&mut body);
    let labels = [("note".to_owned(), "private-label".to_owned())].into();
    let spec = v1::ServiceSpec {
        name: name.to_owned(),
        job: Some(v1::JobSpec { body: Some(body), labels, ..Default::default() }),
        max_instances: 1,
        concurrency: 1,
        idle_after_ms: HOUR_MS,
        keep_warm_ms: HOUR_MS,
        ..Default::default()
    };
    v1::DeployServiceRequest {
        request_id: proto::request_id(),
        user: "alice".into(),
        spec: Some(spec),
        starts_now: false,
    }
}

pub fn new_token(service: &str) -> v1::CreateServiceTokenRequest {
    v1::CreateServiceTokenRequest {
        request_id: proto::request_id(),
        user: "alice".into(),
        service: service.to_owned(),
        name: "private-token".into(),
        secret_hash: vec![7; 32].into(),
        ttl_ms: HOUR_MS,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_template_is_authorized_and_redacted_like_a_job() {
    let site = Site::start().await;
    let client = |name: &str, role| {
        let caller = Caller::all(&site).find(|it| (it.credential.name, it.credential.role) == (name, role)).unwrap();
        let (key, value) = caller.credential.header.clone().unwrap();
        ServicesClient::with_interceptor(caller.api, move |mut request: Request<()>| {
            request.metadata_mut().insert(key, value.parse().unwrap());
            Ok(request)
        })
    };
    let (mut bob, request) = (client("bob", Role::User), deployment("model", |_| {}));
    for _ in 0..2 {
        let service = bob.deploy_service(request.clone()).await.unwrap().into_inner().service.unwrap();
        assert_eq!((service.user.as_str(), service.generation), ("bob", 1), "the caller's, and deployed once");
    }
    bob.create_service_token(new_token("model")).await.unwrap();

    let upload = v1::Upload { digest: "0".repeat(64), ..Default::default() };
    let input = v1::JobInput { job_id: site.job_id, path: "out".into(), ..Default::default() };
    for (request, expected) in [
        (deployment("model", |body| body.argv.clear()), "INVALID_ARGUMENT"),
        (deployment("model", |body| body.ready.clear()), "INVALID_SPEC"),
        (deployment("model", |body| body.upload = Some(upload)), "NOT_FOUND"),
        (deployment("model", |body| body.inputs.push(input)), "NOT_OWNER"),
        (deployment("last_2", |_| {}), "INVALID_SPEC"),
    ] {
        assert_eq!(reason(bob.deploy_service(request).await), expected);
    }

    for (name, role, visible) in [("bob", Role::User, 3), ("alice", Role::User, 0), ("alice", Role::Operator, 3)] {
        let request = v1::ListServicesRequest { name: "model".into(), ..Default::default() };
        let text = format!("{:?}", client(name, role).list_services(request).await.unwrap().into_inner());
        assert_eq!(text.matches("private-").count(), visible, "{name} as {role:?}: {text}");
        assert!(!text.contains("secret-value"), "{text}");
    }

    // A forward that began while the name was alice's.
    let target = v1::ForwardTarget { service: "model".into(), service_owner: "alice".into(), ..Default::default() };
    let chunks = [
        v1::ForwardChunk { target: Some(target), ..Default::default() },
        v1::ForwardChunk { data: "GET / HTTP/1.1\r\nhost: localhost\r\n\r\n".into(), ..Default::default() },
    ];
    let mut tunnel = bob.tunnel(stream::iter(chunks).chain(stream::pending())).await.unwrap().into_inner();
    let response = tunnel.message().await.unwrap().unwrap().data;
    assert!(response.starts_with(b"HTTP/1.1 404"), "{response:?}");
    drop(tunnel);
    site.running.stop().await;
}
