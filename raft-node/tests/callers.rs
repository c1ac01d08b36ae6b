//! Makes every call as every kind of caller: a replica refuses exactly what `proto::rpc` specifies. Also tests how
//! replicas obtain the join token.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use proto::client::{CA, CLUSTER, JOIN_TOKEN, PASS_ON, PROVEN};
use proto::rpc::Proof;
use proto::v1::agents_client::AgentsClient;
use proto::v1::cluster_client::ClusterClient;
use proto::v1::jobs_client::JobsClient;
use proto::v1::keyspace_client::KeyspaceClient;
use proto::v1::people_client::PeopleClient;
use proto::v1::permit_steps_request::Purpose;
use proto::{Failure, Rpc, reason, v1, wire};
use raft_node::data_dir::identity::{ClusterId, DataDir, Identity, Stage};
use raft_node::server::{self, Mode, Options, Running};
use statemachine::audit::AuditEntry;
use statemachine::auth::machine_keys::ShutOut;
use statemachine::auth::rbac::CreateToken;
use statemachine::record::Role;
use statemachine::{Cmd, Command, NodeId, Outcome};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;
use trust::{AccessToken, Authority, Certificate, Key, Tls};

use crate::support::stalls::retrying;

const SOON: Duration = Duration::from_secs(60);
const REPLICA: &str = "ares-replica";

fn options(dir: &Path, mode: Mode, token: Option<&str>) -> Options {
    Options {
        join_token: token.map(Into::into),
        listen: Some("127.0.0.1:0".into()),
        peer_listen: Some("127.0.0.1:0".into()),
        ..crate::support::server_options(dir.to_owned(), mode)
    }
}

async fn start(dir: &Path, mode: Mode, token: Option<&str>) -> Running {
    server::start(options(dir, mode, token)).await.expect("it starts")
}

pub async fn until(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < SOON, "within time: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub async fn channel(addr: &str) -> Channel {
    Endpoint::from_shared(format!("http://{addr}")).expect("an address").connect().await.expect("it listens")
}

/// The call with an empty message: most are refused for that once the caller is admitted.
pub async fn call(at: &Channel, rpc: Rpc, says: &[(&'static str, &str)]) -> Result<(), Status> {
    let mut grpc = Grpc::new(at.clone());
    grpc.ready().await.expect("connected");
    let mut request = Request::new(tokio_stream::once(v1::StatusRequest {}));
    for (key, value) in says {
        request.metadata_mut().insert(*key, AsciiMetadataValue::try_from(*value).expect("plain ASCII"));
    }
    let codec = ProstCodec::<v1::StatusRequest, v1::StatusRequest>::default();
    let answer = grpc.streaming(request, PathAndQuery::from_static(rpc.path()), codec);
    tokio::time::timeout(SOON, answer).await.unwrap_or_else(|_| panic!("{rpc:?} is answered")).map(drop)
}

pub fn reason_of(answer: Result<(), Status>) -> String {
    answer.err().map(|status| Failure::from(status).reason).unwrap_or_default()
}

/// Compares what is refused with the rules.
async fn assert_rules(at: &Running) {
    let cluster = at.replica.cluster().to_string();
    let me = at.replica.id().to_string();
    let token = at.join_token.expose();
    let (clients, replicas) = (channel(&at.api_addr).await, channel(&at.replica.peer().peer_addr).await);
    let astray =
        call(&replicas, Rpc::JobsGetJob, &[(CLUSTER, cluster.as_str())]).await.expect_err("it is no port for clients");
    assert!(astray.message().ends_with(&format!("clients and agents use {}", at.api_addr)), "{astray}");
    for rpc in Rpc::ALL.iter().copied() {
        let of_agents = [".AgentLogs/", ".AgentFiles/", ".AgentSteps/", ".AgentTrees/"]
            .iter()
            .any(|other| rpc.path().contains(other));
        if of_agents {
            assert_eq!(rpc.rule().proof, Proof::Nothing, "{rpc:?}: agents ask for none");
            continue;
        }
        let of_replicas = rpc.path().contains(".Peer/");
        let (port, meant) = match of_replicas {
            true => (&replicas, vec![(CLUSTER, cluster.as_str()), (REPLICA, me.as_str())]),
            false => (&clients, vec![]),
        };
        let needs = rpc.rule().proof == Proof::Token;
        for (shown, right) in [(None, false), (Some("wrong"), false), (Some(""), false), (Some(token), true)] {
            let says: Vec<_> = meant.iter().copied().chain(shown.map(|token| (JOIN_TOKEN, token))).collect();
            let refused = reason_of(call(port, rpc, &says).await) == reason::JOIN_TOKEN_REFUSED.name;
            assert_eq!(refused, needs && !right, "{rpc:?}, token {}", shown.map_or("none", |_| "shown"));
        }
        let stranger = [(CLUSTER, "00"), (REPLICA, me.as_str()), (JOIN_TOKEN, token)];
        let refusal = call(port, rpc, &stranger).await.expect_err("another cluster is meant");
        if of_replicas {
            assert_eq!(refusal.code(), Code::FailedPrecondition, "{rpc:?}: {refusal}");
            let other = [(CLUSTER, cluster.as_str()), (REPLICA, "1"), (JOIN_TOKEN, token)];
            let refusal = call(port, rpc, &other).await.expect_err("another replica is meant");
            assert_eq!(refusal.code(), Code::FailedPrecondition, "{rpc:?}: {refusal}");
        } else {
            assert_eq!(Failure::from(refusal).reason, reason::CLUSTER_MISMATCH.name, "{rpc:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_rpc_enforces_its_access_rule() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = start(&dir.path().join("first"), Mode::Bootstrap, None).await;
    assert_rules(&running).await;
    running.stop().await;
}

async fn make_token(at: &Running, role: Role) -> AccessToken {
    token_of(at, role.name(), role).await
}

/// Gives this person the role, and a token.
pub async fn token_of(at: &Running, name: &str, role: Role) -> AccessToken {
    let token = AccessToken::new(at.replica.tls().expect("secure").ca(), trust::generate_secret().expect("drawn"));
    let name = name.to_owned();
    let secret = trust::hash(token.secret().as_bytes());
    let set = Command::SetPerson { name: name.clone(), role };
    let create = CreateToken { name: name.clone(), user: name, secret, role, lasts_ms: 3_600_000 };
    for body in [set, Command::CreateToken(create)] {
        run(at, body).await;
    }
    token
}

pub async fn run(at: &Running, body: Command) {
    let done = at.replica.propose(Cmd { request: None, actor: "root".into(), body }).await.expect("it leads");
    assert!(matches!(done.0, Outcome::Done(_)), "{done:?}");
}

/// The only replica of a secure cluster.
pub async fn founded(dir: &Path) -> Running {
    let secure = Options { secure: true, ..options(dir, Mode::Bootstrap, None) };
    let running = server::start(secure).await.expect("it starts");
    until("it leads", || running.replica.is_leader()).await;
    // It leads a moment before its loops run.
    let client = proto::Client::new(vec![running.api_addr.clone()], proto::Identity::default());
    client.list_nodes(v1::ListNodesRequest::default()).await.expect("the client retries until they do");
    running
}

pub fn encrypted(at: &Running, tls: Tls) -> Channel {
    encrypted_to(&at.api_addr, tls)
}

pub fn encrypted_to(address: &str, tls: Tls) -> Channel {
    let to = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    let mut tcp = hyper_util::client::legacy::connect::HttpConnector::new();
    tcp.set_nodelay(true);
    let encrypt = move |io| wire::encrypt(io, tls, trust::Role::Replica, SOON);
    to.connect_with_connector_lazy(tower::ServiceExt::and_then(tcp, encrypt))
}

/// The certificate of a machine that shows the join token.
pub async fn certificate(at: &Running, replica: bool) -> Certificate {
    let tls = Tls::for_client(at.replica.tls().expect("secure").ca()).expect("a client");
    let key = Key::generate().expect("a key");
    let identity = proto::Identity::default().trusting(Some(tls));
    let client = proto::Client::new(vec![at.api_addr.clone()], identity);
    let secret = at.join_token.expose().to_owned();
    let reply = client.accept(v1::AcceptRequest { secret, public_key: key.public().into(), replica }).await;
    let chain = reply.expect("admitted").certificates.iter().map(|der| der.to_vec()).collect();
    Certificate { chain, key }
}

async fn certified(at: &Running, replica: bool) -> Tls {
    let own = certificate(at, replica).await;
    Tls::for_machine(at.replica.tls().expect("secure").ca(), &own).expect("a certificate")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permits_for_a_jobs_output_are_given_to_its_owner_and_operators() {
    let dir = tempfile::tempdir().expect("a directory");
    let secure = Options { secure: true, ..options(&dir.path().join("first"), Mode::Bootstrap, None) };
    let running = server::start(secure).await.expect("it starts");
    until("it leads", || running.replica.is_leader()).await;
    let tls = Tls::for_client(running.replica.tls().expect("secure").ca()).expect("a client");
    let client = async |name: &str, role| {
        let identity = proto::Identity::default().trusting(Some(tls.clone()));
        let token = token_of(&running, name, role).await;
        proto::Client::new(vec![running.api_addr.clone()], identity.holding(&token))
    };
    let alice = client("alice", Role::User).await;
    let body = v1::Body { argv: vec!["true".into()], ..Default::default() };
    let job = v1::JobSpec { body: Some(body), hold: true, ..Default::default() };
    let submit = v1::SubmitJobRequest::new(job, "");
    let job_id = alice.submit_job(submit).await.expect("accepted").job_id;
    let watch = async |client: &proto::Client, output| {
        let mut updates = client.watch_job(v1::WatchJobRequest::of(job_id, output)).await?;
        Ok::<_, proto::Error>(updates.message().await.expect("told").expect("the job").permit)
    };
    let (bob, victor) = (client("bob", Role::User).await, client("victor", Role::Viewer).await);
    let oscar = client("oscar", Role::Operator).await;
    for client in [&alice, &oscar] {
        assert!(watch(client, true).await.expect("permitted").is_some());
    }
    let opened = || {
        let of =
            |act: AuditEntry| (act.change == "its output was opened").then(|| format!("{}: {}", act.user, act.subject));
        running
            .replica
            .with_state(|state| state.audit_entries(0, "").filter_map(|(act, _)| of(act)).collect::<Vec<_>>())
    };
    until("the audit log tells of it", || !opened().is_empty()).await;
    for (client, you) in [(&bob, "you are bob (by the token \"bob\"):"), (&victor, "with a viewer's rights alone:")] {
        assert_eq!(watch(client, false).await.expect("all may see the job"), None);
        let refused = watch(client, true).await.expect_err("it is alice's");
        assert_eq!(refused.reason(), reason::NOT_OWNER.name);
        let message = refused.to_string();
        let ends = "its output requires alice or an operator";
        assert!(message.contains("is alice's") && message.contains(you) && message.ends_with(ends), "{message}");
    }
    let permit = async |client: &proto::Client| {
        client.permit_steps(v1::PermitStepsRequest { job_id, ..Default::default() }).await
    };
    let adam = client("adam", Role::Admin).await;
    for client in [&alice, &adam] {
        assert!(permit(client).await.expect("permitted").permit.is_some_and(|permit| permit.opens_steps()));
    }
    for client in [&bob, &oscar] {
        let refused = permit(client).await.expect_err("steps can do all that alice can").to_string();
        assert!(refused.ends_with("only alice or an admin can run commands in it"), "{refused}");
    }
    for (purpose, signals) in [(Purpose::List, false), (Purpose::Signal, true)] {
        let request = v1::PermitStepsRequest { job_id, purpose: purpose.into() };
        let permit = oscar.permit_steps(request).await.expect("an operator").permit.expect("a permit");
        let terms = <v1::PermitTerms as proto::Message>::decode(&permit.terms[..]).expect("its terms");
        assert_eq!((terms.steps, terms.signals), (false, signals));
        for (client, refusal) in [(&bob, reason::NOT_OWNER), (&victor, reason::ROLE_NEEDED)] {
            assert_eq!(client.permit_steps(request).await.expect_err("it is alice's").reason(), refusal.name);
        }
    }
    let read = watch(&alice, true).await.expect("permitted").expect("a permit");
    assert!(!read.opens_steps(), "one for the output alone");

    let mut open = oscar.watch_job(v1::WatchJobRequest::of(job_id, true)).await.expect("an operator");
    open.message().await.expect("told");
    assert_eq!(opened(), [format!("oscar: job {job_id} of alice")], "once an hour, and nothing of alice herself");
    let body = Command::SetPerson { name: "oscar".into(), role: Role::User };
    running.replica.propose(Cmd { request: None, actor: "root".into(), body }).await.expect("it leads");
    let cancel =
        v1::CancelJobRequest { request_id: proto::request_id(), job_id, user: String::new(), ..Default::default() };
    alice.cancel_job(cancel).await.expect("it is hers");
    let refused = open.message().await.expect_err("oscar is no operator any more");
    assert_eq!(Failure::from(refused).reason, reason::NOT_OWNER.name);
    running.stop().await;
}

/// An interrupted bootstrap leaves a state of level 1, as the first release did.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leadership_begins_at_the_floor_and_leaves_the_last_step_to_the_operator() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("first");
    let identity = Identity::new(ClusterId([7; 16]), Stage::Founding);
    DataDir::lock(&path).expect("a directory").write(&identity).expect("written");
    let running = start(&path, Mode::Resume, None).await;
    running.replica.leadership().wait_for(Option::is_some).await.expect("it leads");
    assert_eq!(running.replica.level(), statemachine::FLOOR);
    running.replica.raise_level(statemachine::LEVEL).await.expect("alone, it knows all programs");
    assert!(running.replica.with_state(|state| state.is_at_latest_level()));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_founder_becomes_admin_after_an_interrupted_bootstrap() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("first");
    let identity = Identity::new(ClusterId([7; 16]), Stage::Founding);
    DataDir::lock(&path).expect("a directory").write(&identity).expect("written");
    fs::write(path.join("ca.key"), Key::generate().expect("a key").to_bytes()).expect("written");
    let running = start(&path, Mode::Resume, None).await;
    let founder = trust::socket_owner::current_account().expect("an account with a name");
    until("the founder has a role", || running.replica.with_state(|state| state.people.contains(&founder))).await;
    assert_eq!(running.replica.with_state(|state| state.role_of(&founder)), Role::Admin);
    running.stop().await;
}

/// The registration of a node without GPUs.
pub fn registration(name: &str, after_epoch: u64) -> v1::RegisterRequest {
    let machine = v1::MachineFacts {
        name: name.into(),
        address: "127.0.0.1:1".into(),
        host: name.into(),
        machine_id: vec![name.len() as u8; 16].into(),
        boot_id: vec![1; 16].into(),
        version: "0".into(),
        cores_by_numa: vec![8],
        mem_mib: 1 << 10,
        kill: "pidns".into(),
        ..Default::default()
    };
    v1::RegisterRequest { machine: Some(machine), after_epoch, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_certificate_acts_only_for_its_own_node_until_it_is_revoked() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = founded(&dir.path().join("first")).await;
    let mut own = AgentsClient::new(encrypted(&running, certified(&running, false).await));
    let mut other = AgentsClient::new(encrypted(&running, certified(&running, false).await));
    let registered = own.register(registration("own", 0)).await.expect("registered").into_inner();
    let v1::RegisterReply { node_id, epoch, .. } = registered;
    other.register(registration("other", 0)).await.expect("registered");
    let refused = Failure::from(other.register(registration("own", epoch)).await.expect_err("another machine's"));
    assert_eq!(refused.reason, reason::IDENTITY_CONFLICT.name);
    assert!(refused.message.ends_with("ares node remove own"), "{refused:?}");

    let beat = |heartbeat| v1::AgentMessage { node_id, epoch, heartbeat, ..Default::default() };
    let (beats, messages) = mpsc::channel(4);
    let mut from_leader = own.session(ReceiverStream::new(messages)).await.expect("opened").into_inner();
    beats.send(beat(1)).await.expect("sent");
    run(&running, Command::SubmitJob(Box::new(crate::world::job(crate::world::gpus(0))))).await;
    until("the job is placed there", || running.replica.with_state(|state| state.leases.len() == 1)).await;
    let job_ids = running.replica.with_state(|state| state.jobs.iter().map(|(id, _)| id.0).collect());
    let (fetch, mut fetched) = (v1::FetchBodiesRequest { job_ids }, Vec::new());
    for agent in [&mut own, &mut other] {
        fetched.push(agent.fetch_bodies(fetch.clone()).await.expect("answered").into_inner().bodies.len());
    }
    assert_eq!(fetched, [1, 0]);

    let report = || v1::ReportRequest { node_id, epoch, ..Default::default() };
    own.report(report()).await.expect("heard");
    let refused = Failure::from(other.report(report()).await.expect_err("it is not there"));
    assert_eq!(refused.reason, reason::EPOCH_STALE.name);
    let (lies, messages) = mpsc::channel(4);
    let mut answers = other.session(ReceiverStream::new(messages)).await.expect("opened").into_inner();
    lies.send(beat(2)).await.expect("sent");
    let answer = answers.message().await.expect("told").expect("it goes on").what;
    assert!(matches!(answer, Some(v1::leader_message::What::Reregister(_))), "{answer:?}");

    run(&running, Command::ShutOut(ShutOut::Node(NodeId(node_id)))).await;
    let refused = Failure::from(own.report(report()).await.expect_err("on the open connection, too"));
    assert_eq!(refused.reason, reason::MACHINE_REMOVED.name);
    beats.send(beat(2)).await.expect("sent");
    let ends = async { while let Ok(Some(_)) = from_leader.message().await {} };
    tokio::time::timeout(SOON, ends).await.expect("its stream ends");
    let mut anew = AgentsClient::new(encrypted(&running, certified(&running, false).await));
    let again = anew.register(registration("own", epoch)).await.expect("it was invited again").into_inner();
    assert_eq!((again.node_id, again.epoch), (node_id, epoch + 1));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_replica_is_rejected_even_with_a_new_key() {
    let place = tempfile::tempdir().expect("a directory");
    let leader = founded(&place.path().join("one")).await;
    let (join, token) = (Mode::Join(vec![leader.api_addr.clone()]), leader.join_token.expose());
    let ca = leader.replica.tls().map(|tls| tls.ca());
    let second = Options { ca, ..options(&place.path().join("two"), join, Some(token)) };
    let second = server::start(second).await.expect("it joins");
    until("both vote", || leader.replica.members().iter().filter(|member| member.voter).count() == 2).await;
    let replica_id = second.replica.id();
    let mut cluster = ClusterClient::new(encrypted(&leader, certified(&leader, true).await));
    cluster.remove_replica(v1::ReplicaRequest { replica_id }).await.expect("removed");

    let key = fs::read(place.path().join("one/ca.key")).expect("the CA's key");
    let authority = Authority::from_key(Key::from_bytes(&key).expect("a key")).expect("a CA");
    for (id, refused) in [(replica_id, reason::MACHINE_REMOVED.name), (leader.replica.id(), "")] {
        let own = authority.issue_to_replica(id, &[]).expect("certified");
        let channel = encrypted(&leader, Tls::for_machine(authority.ca(), &own).expect("a certificate"));
        assert_eq!(reason_of(call(&channel, Rpc::ClusterStatus, &[]).await), refused);
    }
    second.stop().await;
    leader.stop().await;
}

/// The leader's reason for refusing a forwarded call; empty if it accepts the call.
async fn through(follower: &Channel, rpc: Rpc, says: &[(&'static str, &str)]) -> String {
    let began = Instant::now();
    loop {
        let refused = reason_of(call(follower, rpc, says).await);
        if refused != reason::NOT_LEADER.name || began.elapsed() >= SOON {
            return refused;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_forwards_caller_identities_and_ignores_forged_ones() {
    let place = tempfile::tempdir().expect("a directory");
    let leader = founded(&place.path().join("one")).await;
    let viewer = format!("Bearer {}", make_token(&leader, Role::Viewer).await.expose());
    let tls = Tls::for_client(leader.replica.tls().expect("secure").ca()).expect("a client");
    let (join, token) = (Mode::Join(vec![leader.api_addr.clone()]), leader.join_token.expose());
    let second = Options { ca: Some(tls.ca()), ..options(&place.path().join("two"), join, Some(token)) };
    let follower = server::start(second).await.expect("it joins");

    // By the account alone, in plaintext, as the first release calls.
    let plain = channel(&follower.api_addr).await;
    assert_eq!(through(&plain, Rpc::ClusterListNodes, &[]).await, "", "only the leader hears the machines");
    let people = PeopleClient::new(plain.clone());
    let people =
        retrying(|| async { people.clone().list_people(v1::ListPeopleRequest::default()).await }).await.expect("told");
    let ca = people.metadata().get(CA).and_then(|ca| ca.to_str().ok()).map(str::to_owned);
    assert_eq!(ca, Some(tls.ca().to_string()), "with it the caller reaches other machines");
    let you = people.into_inner().you.expect("this account").name;
    let body = v1::Body { argv: vec!["true".into()], ..Default::default() };
    let job = v1::JobSpec { body: Some(body), ..Default::default() };
    let submit = v1::SubmitJobRequest::new(job, "mallory");
    let jobs = JobsClient::new(plain);
    let submitted = retrying(|| async { jobs.clone().submit_job(submit.clone()).await }).await;
    let job_id = submitted.expect("passed on").into_inner().job_id;
    let found = retrying(|| async { jobs.clone().get_job(v1::GetJobRequest::of(job_id)).await }).await;
    let found = found.expect("shown");
    assert_eq!(found.into_inner().user, you);

    let encrypted = encrypted(&follower, tls);
    for (rpc, role) in [(Rpc::AgentsRegister, trust::Role::Agent), (Rpc::ClusterAddReplica, trust::Role::Replica)] {
        let says = [(PASS_ON, "1"), (PROVEN, role.name())];
        assert_eq!(through(&encrypted, rpc, &says).await, reason::JOIN_TOKEN_REFUSED.name, "{rpc:?}");
    }
    let says = [(PASS_ON, "1"), (PROVEN, "account root"), ("authorization", viewer.as_str())];
    assert_eq!(through(&encrypted, Rpc::JobsSubmitJob, &says).await, reason::ROLE_NEEDED.name);
    follower.stop().await;
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_with_another_join_token_is_rejected() {
    let place = tempfile::tempdir().expect("a directory");
    let (one, two) = (place.path().join("one"), place.path().join("two"));
    let first = start(&one, Mode::Bootstrap, None).await;
    let token = first.join_token.expose().to_owned();
    let second = start(&two, Mode::Join(vec![first.api_addr.clone()]), Some(&token)).await;
    let all_vote = || first.replica.members().iter().filter(|member| member.voter).count() == 2;
    until("both vote", all_vote).await;
    second.stop().await;

    // Lost, the token is still in `env`, which clients are given.
    fs::remove_file(two.join("join-token")).expect("removed");
    let second = start(&two, Mode::Resume, None).await;
    assert!(second.join_token.is(token.as_bytes()));
    second.replica.recovered(SOON).await.expect("both have the token");
    second.stop().await;

    fs::write(two.join("join-token"), "another").expect("written");
    let second = start(&two, Mode::Resume, None).await;
    assert!(second.replica.recovered(Duration::from_secs(3)).await.is_err(), "the first one refuses it");
    second.stop().await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_join_token_is_treated_as_unset() {
    let dir = tempfile::tempdir().expect("a directory");
    // As with ARES_JOIN_TOKEN= in the environment.
    let running = start(&dir.path().join("first"), Mode::Bootstrap, Some("")).await;
    assert!(running.join_token.expose().len() >= 32);
    assert!(!format!("{:?}", options(dir.path(), Mode::Resume, Some("hush"))).contains("hush"));
    let token = running.join_token.expose().to_owned();
    running.stop().await;
    fs::write(dir.path().join("first/join-token"), "").expect("emptied, as by a full disk");
    let running = start(&dir.path().join("first"), Mode::Resume, None).await;
    assert!(running.join_token.is(token.as_bytes()), "any machine could join");
    running.stop().await;
}

/// Shows a token with each call, or none.
#[derive(Clone, Default)]
struct Bearer(Option<AsciiMetadataValue>);

impl Bearer {
    fn of(token: &AccessToken) -> Self {
        Self(Some(format!("Bearer {}", token.expose()).parse().expect("plain ASCII")))
    }
}

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("authorization", token.clone());
        }
        Ok(request)
    }
}

/// All that this caller can learn of a job: shown, listed, explained, watched, and as keys and their changes. Exported
/// histories are what `Watch` says.
async fn responses_about(job_id: u64, at: &Channel, caller: &Bearer) -> Vec<String> {
    let mut jobs = JobsClient::with_interceptor(at.clone(), caller.clone());
    let mut keys = KeyspaceClient::with_interceptor(at.clone(), caller.clone());
    let get = v1::GetJobRequest::of(job_id);
    let list = v1::ListJobsRequest { ended: true, ..Default::default() };
    let why = v1::WhyJobRequest { job_id, ..Default::default() };
    let watched =
        jobs.watch_job(v1::WatchJobRequest::of(job_id, false)).await.expect("watched").into_inner().message().await;
    let all = v1::GetRequest { key: "/".into(), prefix: true, ..Default::default() };
    let all = keys.get(all).await.expect("read").into_inner();
    let mut responses = vec![
        format!("{:?}", jobs.get_job(get).await.expect("shown")),
        format!("{:?}", jobs.list_jobs(list).await.expect("listed")),
        format!("{:?}", jobs.why_job(why).await),
        format!("{:?}", watched.expect("told")),
        format!("{all:?}"),
    ];
    let watch = v1::WatchRequest { key: "/".into(), prefix: true, from_revision: 1, ..Default::default() };
    let mut events = keys.watch(watch).await.expect("watched").into_inner();
    loop {
        let next = tokio::time::timeout(SOON, events.message()).await.expect("all that happened");
        let next = next.expect("told").expect("it goes on");
        responses.push(format!("{next:?}"));
        if next.revision >= all.revision {
            return responses;
        }
    }
}

/// Clients see the names of variables only.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_client_response_contains_environment_values() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = start(&dir.path().join("first"), Mode::Bootstrap, None).await;
    until("it leads", || running.replica.is_leader()).await;
    let at = channel(&running.api_addr).await;
    let mut jobs = JobsClient::new(at.clone());
    let env = [("API_KEY".to_owned(), "hunter2".to_owned())].into();
    let body = v1::Body { argv: vec!["true".into()], env, ..Default::default() };
    let job = v1::JobSpec { body: Some(body), ..Default::default() };
    let submit = v1::SubmitJobRequest::new(job, "u");
    let mut responses = vec![format!("{:?}", jobs.preview_job(submit.clone()).await.expect("explained"))];
    let job_id = jobs.submit_job(submit).await.expect("accepted").into_inner().job_id;
    for ended in [false, true] {
        if ended {
            let cancel = v1::CancelJobRequest {
                request_id: proto::request_id(),
                user: "u".into(),
                job_id,
                ..Default::default()
            };
            jobs.cancel_job(cancel).await.expect("cancelled");
        }
        let job_responses = responses_about(job_id, &at, &Bearer::default()).await;
        assert!(job_responses[0].contains("API_KEY"), "{}", job_responses[0]);
        responses.extend(job_responses);
    }
    assert!(responses.iter().any(|text| text.contains("env_names")), "{responses:#?}");
    assert!(!responses.iter().any(|text| text.contains("hunter2")), "{responses:#?}");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_jobs_command_and_labels_are_hidden_from_other_users() {
    let dir = tempfile::tempdir().expect("a directory");
    let secure = Options { secure: true, ..options(&dir.path().join("first"), Mode::Bootstrap, None) };
    let running = server::start(secure).await.expect("it starts");
    until("it leads", || running.replica.is_leader()).await;
    // Each token's person has the name of its role.
    let owner = Bearer::of(&make_token(&running, Role::User).await);
    let stranger = Bearer::of(&make_token(&running, Role::Viewer).await);
    let operator = Bearer::of(&make_token(&running, Role::Operator).await);
    let at = channel(&running.api_addr).await;
    let mut jobs = JobsClient::with_interceptor(at.clone(), owner.clone());
    let body = v1::Body {
        argv: vec!["true".into(), "hidden-word".into()],
        env: [("HIDDEN_NAME".to_owned(), String::new())].into(),
        cwd: "/hidden/directory".into(),
        ..Default::default()
    };
    let labels = [("hidden-label".to_owned(), "1".to_owned())].into();
    let job = v1::JobSpec { name: "train".into(), labels, body: Some(body), ..Default::default() };
    let submit = v1::SubmitJobRequest::new(job, "");
    let job_id = jobs.submit_job(submit).await.expect("accepted").into_inner().job_id;
    for ended in [false, true] {
        if ended {
            let cancel = v1::CancelJobRequest { request_id: proto::request_id(), job_id, ..Default::default() };
            jobs.cancel_job(cancel).await.expect("cancelled");
        }
        for (caller, sees) in [(&owner, true), (&operator, true), (&stranger, false)] {
            let responses = responses_about(job_id, &at, caller).await.join("\n");
            assert!(responses.contains("\"train\""), "{responses}");
            for hidden in ["hidden-word", "HIDDEN_NAME", "/hidden/directory", "hidden-label"] {
                assert_eq!(responses.contains(hidden), sees, "{hidden}: {responses}");
            }
            assert_eq!(responses.contains("details_for: \"user\""), !sees, "{responses}");
        }
    }
    running.stop().await;
}
