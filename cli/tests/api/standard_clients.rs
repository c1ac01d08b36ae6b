//! Programs that know nothing of Ares: strict TLS clients, reverse proxies, and gRPC tools.

use std::fs;
use std::path::Path;

use proto::wire::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use crate::api::http::get;
use crate::harness::{Cluster, SOON, ares, run};
use crate::security::authentication::token;
use crate::security::ports::{curl, installed, program};

/// The name in the examples of docs/admin/reverse-proxy.md. It is never resolved.
const HOST: &str = "ares.example.org";

/// The defaults of Python 3.13, in any version.
const STRICT_CLIENT: &str = "
import http.client, ssl, sys
context = ssl.create_default_context(cafile=sys.argv[2])
context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
connection = http.client.HTTPSConnection(sys.argv[1], context=context)
connection.request('GET', '/livez')
print(connection.getresponse().status)
";

/// Writes a new self-signed certificate for `HOST`. Returns its path and that of its key.
fn certificate(dir: &Path) -> [String; 2] {
    let [cert, key] = ["ares.pem", "ares.pem.key"].map(|name| dir.join(name).display().to_string());
    let mut openssl = program("openssl");
    openssl.args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=site".split(' '));
    openssl.args(["-addext", &format!("subjectAltName=DNS:{HOST}"), "-out", &cert, "-keyout", &key]);
    run(openssl).ok();
    [cert, key]
}

#[test]
fn strict_python_accepts_a_replicas_certificate() {
    if !installed(&["python3"]) {
        return;
    }
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let mut python = program("python3");
    python.args(["-c", STRICT_CLIENT, &cluster.servers[0]]).arg(cluster.path("r0/ca.pem"));
    run(python).ok().shows(&["200"]);
}

#[test]
fn downloads_have_a_binary_schema() {
    let document = get(&Cluster::start(), "/openapi.json");
    let content = &document["paths"]["/v1/jobs/{id}/files/{path}"]["get"]["responses"]["200"]["content"];
    assert_eq!(content["application/octet-stream"]["schema"]["format"], "binary");
}

#[test]
fn a_custom_tls_certificate_is_served_for_its_names_and_reloaded() {
    if !installed(&["curl", "openssl"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let [cert, key] = certificate(dir.path());
    let options = ["--bootstrap", "--tls-cert", &cert, "--tls-key", &key];
    let cluster = Cluster::founded(&[&options[..], &["--secure"]].concat());
    let route = format!("::{}", cluster.servers[0]);
    let fetch = || run(curl(&format!("https://{HOST}/version"), &["-f", "--cacert", &cert, "--connect-to", &route]));
    fetch().ok();
    cluster.ares(&["nodes"]).ok();

    let other = dir.path().join("other").display().to_string();
    let server = ["server", "--dir", &other, "--listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0"];
    let start = || run(ares(&[&server[..], &options].concat()));
    start().says(&["--tls-cert needs a secure cluster"]);
    fs::write(&key, "half written").expect("written");
    start().misused(&[&key]);
    fetch().ok();
    certificate(dir.path());
    fetch().ok();
}

/// Runs a proxy with its example from the manual. `{example}` in `frame` stands for that, and `{dir}` for a scratch directory.
fn behind_proxy(name: &str, frame: &str, listen: [&str; 2], args: &[&str]) {
    if !installed(&[name, "curl", "openssl"]) {
        return;
    }
    let (scratch, site) = (tempfile::tempdir().expect("a directory"), format!("https://{HOST}"));
    let (dir, [cert, _]) = (scratch.path().display().to_string(), certificate(scratch.path()));
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure", "--public-url", &site]);
    let (_, example) =
        include_str!("../../../docs/admin/reverse-proxy.md").split_once(&format!("```{name}\n")).expect("an example");
    let example = example.split("```").next().unwrap_or_default();
    assert!(example.contains(listen[0]), "{example}");
    let config = frame.replace("{example}", &example.replace(listen[0], listen[1])).replace("{dir}", &dir);
    let config = config.replace("/etc/ssl", &dir).replace("127.0.0.1:7401", &cluster.servers[0]);
    fs::write(scratch.path().join("config"), config).expect("written");
    let mut proxy = program(name);
    proxy.args(args).arg(scratch.path().join("config"));
    cluster.run_agent("proxy", proxy);

    let (socket, jar) = (format!("{dir}/socket"), format!("{dir}/cookies"));
    let browser = ["--unix-socket", &socket, "--cacert", &cert, "-b", &jar, "-c", &jar];
    let request = |path: &str, options: &[&str]| curl(&format!("{site}{path}"), &[&browser, options].concat());
    cluster.until("the proxy serves", |_| run(request("/readyz", &["-f"])).code == 0);
    for probe in ["livez", "readyz"] {
        run(curl(&format!("http://{}/{probe}", cluster.servers[0]), &["-f0", "-H", "Host:"])).ok();
    }
    // The proxy runs as the cluster's admin, whose rights its clients must not get.
    for host in [HOST, "localhost"] {
        run(request("/v1/jobs", &["-H", &format!("Host: {host}")])).shows(&[" 401 "]);
    }
    let form = format!("token={}", token(&cluster, "ann"));
    run(request("/login", &["-d", &form, "-H", "Origin: https://other.test"])).shows(&[" 403 "]);
    run(request("/login", &["-d", &form, "-H", &format!("Origin: {site}")])).shows(&[" 303 "]);
    run(request("/queue", &["-f"])).ok();

    cluster.run_agent("events", request("/v1/events", &["--no-buffer"]));
    let received = |text| fs::read_to_string(cluster.path("events.log")).is_ok_and(|events| events.contains(text));
    cluster.until("the stream begins", |_| received("retry:"));
    cluster.ares(&["submit", "--hold", "--", "true"]).ok();
    cluster.until("the event arrives", |_| received("data:"));
}

#[test]
fn sign_in_and_streams_work_behind_nginx() {
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {{dir}};"));
    let frame = "daemon off; master_process off; pid {dir}/pid; events {} http { access_log off; {paths} {example} }";
    let listen = ["listen 443", "listen unix:{dir}/socket"];
    behind_proxy("nginx", &frame.replace("{paths}", &paths.concat()), listen, &["-e", "stderr", "-c"]);
}

#[test]
fn sign_in_and_streams_work_behind_haproxy() {
    behind_proxy("haproxy", "global\n  maxconn 50\n{example}", ["bind :443", "bind {dir}/socket"], &["-db", "-f"]);
}

#[tokio::test]
async fn grpc_reflection_and_health_checks_work() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.join();
    let channel = Channel::lazy(&cluster.servers[0], SOON, None).expect("an address");
    let mut reflection = ServerReflectionClient::new(channel.clone());
    let mut reflect = async |message| {
        let request = ServerReflectionRequest { host: String::new(), message_request: Some(message) };
        let responses = reflection.server_reflection_info(tokio_stream::once(request)).await.expect("reflection");
        responses.into_inner().message().await.expect("a response").and_then(|response| response.message_response)
    };
    let listed = reflect(MessageRequest::ListServices(String::new())).await;
    let Some(MessageResponse::ListServicesResponse(listed)) = listed else { panic!("{listed:?}") };
    assert!(listed.service.iter().any(|service| service.name == "ares.v1.Jobs"), "{listed:?}");
    for service in listed.service {
        let file = reflect(MessageRequest::FileContainingSymbol(service.name)).await;
        assert!(matches!(file, Some(MessageResponse::FileDescriptorResponse(_))), "{file:?}");
    }

    let (mut health, of) = (HealthClient::new(channel), |name: &str| HealthCheckRequest { service: name.to_owned() });
    health.check(of("ares.v1.Jobs")).await.expect("a known service");
    assert_eq!(health.check(of("ares.v1.Peer")).await.expect_err("on the other port").code(), tonic::Code::NotFound);
    let mut changes = health.watch(of("")).await.expect("a stream").into_inner();
    let mut until = async |status: ServingStatus| {
        let reached = async { while changes.message().await.expect("it runs").expect("no end").status() != status {} };
        tokio::time::timeout(SOON, reached).await.expect("the status is reported");
    };
    until(ServingStatus::Serving).await;
    cluster.kill_replica(1);
    until(ServingStatus::NotServing).await;
}
