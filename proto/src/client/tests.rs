use trust::PLAINTEXT;

use super::attempts::{classify, give_up};
use super::*;
use crate::error::Failure;
use crate::retry::Event;

fn refused(reason: reason::Reason) -> Option<Error> {
    Some(Failure::from(crate::error::refusal(reason, "no")).into())
}

/// `answer` gets the number of the attempt; `None`: the replica never answers.
async fn call(client: &Client, to_leader: bool, answer: impl Fn(u32) -> Option<Status>) -> Result<u32, Error> {
    let tries = std::sync::atomic::AtomicU32::new(0);
    let ask = |_| {
        let number = tries.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let answer = answer(number);
        async move {
            match answer {
                Some(status) if status.code() == Code::Ok => Ok(Response::new(number)),
                Some(status) => Err(status),
                None => std::future::pending().await,
            }
        }
    };
    if to_leader { client.leader_call(ask).await } else { client.read_call(ask).await }
}

fn client(call_ms: u64) -> Client {
    let servers = vec!["127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned()];
    let timeouts = Patience { call: Duration::from_millis(call_ms), attempt: Duration::from_secs(5) };
    Client::new(servers, Identity::default()).with_patience(timeouts)
}

#[tokio::test(start_paused = true)]
async fn a_busy_or_disk_full_reply_keeps_the_cached_leader() {
    for over in [reason::BUSY, reason::DISK_FULL] {
        let client = client(400);
        call(&client, true, |_| Some(Status::ok(""))).await.unwrap();
        let leader = client.leader();
        assert!(leader.is_some());
        let refused =
            call(&client, true, |_| Some(crate::error::retry_later(over, "over", Duration::from_millis(50)))).await;
        assert_eq!(refused.unwrap_err().reason(), over.name);
        assert_eq!(client.leader(), leader);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_leader_is_called_through_other_replicas() {
    let client = client(4_000);
    let answer = |number| match number {
        0 => Some(crate::error::not_leader(Some("127.0.0.1:9"))),
        1 => Some(Status::unavailable("tcp connect error")),
        _ => Some(Status::ok("")),
    };
    assert_eq!(call(&client, true, answer).await.unwrap(), 2);
    assert_eq!(client.unreachable_leader().as_deref(), Some("127.0.0.1:9"));
    let answer =
        |number| Some(if number == 0 { crate::error::not_leader(Some("127.0.0.1:9")) } else { Status::ok("") });
    call(&client, true, answer).await.unwrap();
    assert_eq!(client.unreachable_leader(), None, "it is reached again");
}

#[tokio::test(start_paused = true)]
async fn a_leader_only_read_is_relayed_when_the_leader_is_unreachable() {
    let (client, tries) = (client(4_000), std::sync::Mutex::new(Vec::new()));
    let ask = |transport: Transport| {
        let mut tries = tries.lock().unwrap();
        tries.push(transport.identity.unreachable_leader.is_some_and(|leader| leader == "127.0.0.1:9"));
        std::future::ready(match tries.len() {
            1 => Err(crate::error::not_leader(Some("127.0.0.1:9"))),
            2 => Err(Status::unavailable("tcp connect error")),
            _ => Ok(Response::new(())),
        })
    };
    client.read_call(ask).await.unwrap();
    // Another question stays with the replica that gets it.
    client.read_call(ask).await.unwrap();
    assert_eq!(*tries.lock().unwrap(), [false, false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_client_follows_a_hint_to_a_leader_that_timed_out_earlier() {
    let servers = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"];
    let timeouts = Patience { call: Duration::from_secs(60), attempt: Duration::from_millis(600) };
    let client = Client::new(servers.map(String::from).into(), Identity::default()).with_patience(timeouts);
    client.found_silent(servers[2]);
    let response = |attempt| match attempt {
        0 => None,
        1 => Some(crate::error::not_leader(Some(servers[2]))),
        _ => Some(Status::ok("")),
    };
    call(&client, true, response).await.unwrap();
    assert_eq!(client.leader().as_deref(), Some(servers[2]));
}

#[tokio::test(start_paused = true)]
async fn jitter_delays_a_call_in_progress_but_not_beyond_its_deadline() {
    let client = client(500);
    let no_leader = |number| {
        assert_eq!(number, 0, "the retry was not delayed");
        client.clone().set_jitter(Jitter::new(Duration::from_secs(u32::MAX.into()), None));
        Some(crate::error::not_leader(None))
    };
    let result = tokio::time::timeout(Duration::from_secs(60), call(&client, true, no_leader)).await.unwrap();
    assert_eq!(result.unwrap_err().reason(), reason::NO_QUORUM.name);
}

#[tokio::test(start_paused = true)]
async fn a_failed_read_keeps_the_cached_leader() {
    let client = client(2_000);
    call(&client, true, |_| Some(Status::ok(""))).await.unwrap();
    let stopping = || crate::error::refusal(reason::STOPPING, "stopping");
    let answer = |number| Some(if number == 0 { stopping() } else { Status::ok("") });
    assert_eq!(call(&client, false, answer).await.unwrap(), 1);
    assert!(client.leader().is_some());
}

#[tokio::test(start_paused = true)]
async fn an_expired_pass_is_renewed_once_per_call() {
    let mut client = client(2_000);
    client.on_ended = Some(|| format!("ares-t-{}", "0".repeat(64)).parse().ok());
    let ended = || crate::error::refusal(reason::LOGIN_NEEDED, "it has ended");
    let answer = |number| Some(if number == 0 { ended() } else { Status::ok("") });
    assert_eq!(call(&client, false, answer).await.unwrap(), 1);
    assert!(client.known().identity.token.is_some());
    let refused = call(&client, false, |_| Some(ended())).await.unwrap_err();
    assert_eq!(refused.reason(), reason::LOGIN_NEEDED.name);
}

#[tokio::test(start_paused = true)]
async fn a_ca_learned_from_one_replica_is_used_for_all_others() {
    let named = || {
        let mut answer = Response::new(());
        answer.metadata_mut().insert(CA, "c0".repeat(16).parse().unwrap());
        answer
    };
    for takes_ca in [false, true] {
        let client = Client { takes_ca, ..client(300) };
        let contacted = client.servers()[0].clone();
        client.transport(&contacted).unwrap();
        client.transport("127.0.0.1:9").unwrap();
        client.note_ca(&contacted, named().metadata());
        assert_eq!(client.is_encrypted(), takes_ca);
        let connected: Vec<String> = client.known().channels.keys().map(|(to, _)| to.clone()).collect();
        assert_eq!(connected.len(), if takes_ca { 1 } else { 2 }, "{connected:?}");
        assert!(connected.contains(&contacted));
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_learns_the_members_and_fails_over_from_its_initial_replica() {
    let kept: Arc<Mutex<Vec<String>>> = Arc::default();
    let note = kept.clone();
    let keep: Keep = Box::new(move |members| note.lock().unwrap().push(members.to_string()));
    let client = Client::following(vec!["127.0.0.1:1".to_owned()], Identity::default(), None, keep);
    let named = "c0ffee 1.7 127.0.0.1:1,127.0.0.1:2";
    let named_in = |named: &str| {
        let mut answer = Response::new(());
        answer.metadata_mut().insert(crate::members::MEMBERS, named.parse().unwrap());
        answer
    };
    client.leader_call(|_| async { Ok(named_in(named)) }).await.unwrap();
    assert_eq!(client.servers(), ["127.0.0.1:1", "127.0.0.1:2"]);
    client.leader_call(|_| async { Ok(named_in("c0ffee 1.3 127.0.0.1:9")) }).await.unwrap();
    assert_eq!(*kept.lock().unwrap(), [named], "an older one is no news");

    let answer = |number| Some(if number == 0 { Status::unavailable("tcp connect error") } else { Status::ok("") });
    assert_eq!(call(&client, true, answer).await.unwrap(), 1);
    assert_eq!(client.leader().as_deref(), Some("127.0.0.1:2"));
}

#[tokio::test(start_paused = true)]
async fn another_cluster_at_a_members_old_address_counts_as_unreachable() {
    let members = "c0ffee 1.7 127.0.0.1:1,127.0.0.1:2".parse().ok();
    let given = vec!["127.0.0.1:1".to_owned()];
    let client = Client::following(given, Identity::default(), members, Box::new(|_| {}));
    let client = client.with_patience(Patience { call: Duration::from_millis(300), ..Patience::default() });
    let other = || crate::error::refusal(reason::CLUSTER_MISMATCH, "another one");
    let answer = |number| Some(if number == 1 { other() } else { Status::unavailable("tcp connect error") });
    let error = call(&client, true, answer).await.unwrap_err();
    assert!(matches!(error, Error::Unreachable(_)), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn no_connection_to_another_cluster_is_kept() {
    let client = Client::new(vec!["127.0.0.1:1".to_owned()], Identity::new("c0ffee", "").unwrap());
    let other = |_| Some(crate::error::refusal(reason::CLUSTER_MISMATCH, "another one"));
    assert_eq!(call(&client, true, other).await.unwrap_err().reason(), reason::CLUSTER_MISMATCH.name);
    assert!(client.known().channels.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_replica_without_tls_is_reported_though_others_are_down() {
    let client = client(300);
    let plain = || Status::unavailable(format!("tls connect error: {PLAINTEXT}"));
    let answer = |number| Some(if number == 0 { plain() } else { Status::unavailable("tcp connect error") });
    let error = call(&client, true, answer).await.unwrap_err();
    assert!(matches!(&error, Error::Unreachable(text) if text.contains(PLAINTEXT)), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn a_ca_mismatch_is_reported_even_if_later_attempts_time_out() {
    let client = client(300);
    let other = || Status::unavailable("tls connect error: its certificate is not of cluster CA 00");
    let error = call(&client, false, |number| (number == 0).then(other)).await.unwrap_err();
    assert!(matches!(&error, Error::Unreachable(text) if text.contains("cluster CA 00")), "{error:?}");
}

/// Reserved for documentation: no machine has these addresses, and no connection is made here.
#[tokio::test(start_paused = true)]
async fn a_permanent_refusal_is_returned_without_waiting_for_the_deadline() {
    let servers = ["192.0.2.1:1", "192.0.2.2:1", "192.0.2.3:1"].map(str::to_owned).to_vec();
    let client = Client::new(servers, Identity::default());
    let other_ca = Status::unavailable("tls connect error: its certificate is not of cluster CA 00");
    for refusal in [crate::error::tls_needed(), crate::error::refusal(reason::LOGIN_NEEDED, "no token"), other_ca] {
        let began = Instant::now();
        let down = |number| Some(if number == 1 { Status::unavailable("tcp connect error") } else { refusal.clone() });
        let error = call(&client, true, down).await.unwrap_err();
        assert!(error.to_string().contains(refusal.message()), "{error:?}");
        assert!(began.elapsed() < Duration::from_secs(5), "{refusal:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_succeeds_although_one_replica_is_frozen() {
    let client = client(1_000);
    let answer = |number| (number > 0).then(|| Status::ok(""));
    assert_eq!(call(&client, true, answer).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_slow_replica_may_use_the_whole_call_deadline() {
    for target in [Target::AnyReplica, Target::Leader] {
        let client = client(15_000);
        let ask = |seconds: u64, refusal: Option<reason::Reason>| {
            client.attempts(target).run(move |_| async move {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                match refusal {
                    Some(reason) => Err(crate::error::refusal(reason, "no")),
                    None => Ok(Response::new(())),
                }
            })
        };
        ask(14, None).await.unwrap();
        assert_eq!(ask(14, Some(reason::NOT_FOUND)).await.unwrap_err().reason(), reason::NOT_FOUND.name);
        for unanswered in [ask(6, Some(reason::STOPPING)).await, ask(16, None).await] {
            match target {
                Target::AnyReplica => assert!(matches!(unanswered, Err(Error::Unreachable(_)))),
                Target::Leader => assert!(matches!(unanswered, Err(Error::Unknown(_)))),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_election_redirects_a_call_that_waits_for_an_answer_or_backs_off() {
    const ELECTED: &str = "127.0.0.1:9";
    const ELECTION: Duration = Duration::from_secs(1);
    for first_answer in [None, Some(crate::error::not_leader(None))] {
        let (client, began) = (client(15_000), Instant::now());
        client.set_jitter(Jitter::new(Duration::from_secs(u32::MAX.into()), None));
        client.found_silent(ELECTED);
        let answer = |number| if number == 0 { first_answer.clone() } else { Some(Status::ok("")) };
        let elect = async {
            tokio::time::sleep(ELECTION).await;
            client.note_election(ELECTED);
        };
        let (attempt, ()) = tokio::join!(call(&client, true, answer), elect);
        assert_eq!((attempt.unwrap(), began.elapsed()), (1, ELECTION));
        assert_eq!(client.leader().as_deref(), Some(ELECTED));
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_an_election_interrupts_has_an_unknown_outcome() {
    let client = client(1_000);
    let answer = |number| (number > 0).then(|| crate::error::not_leader(None));
    let (result, ()) = tokio::join!(biased; call(&client, true, answer), async { client.note_election("127.0.0.1:2") });
    assert!(matches!(result, Err(Error::Unknown(_))), "{result:?}");
}

#[test]
fn a_connection_failure_is_unreachable_rather_than_an_unknown_outcome() {
    for text in ["tcp connect error: Connection refused", "dns error: Name or service not known"] {
        let failure = Failure::from(Status::unavailable(text));
        assert_eq!(classify(&failure), Some(Event::Unreachable), "{text}");
    }
    assert_eq!(classify(&Failure::from(Status::unavailable("broken pipe"))), Some(Event::Lost));
}

#[test]
fn a_call_that_finds_no_leader_fails_with_no_quorum() {
    let servers = ["a:1".to_owned(), "b:2".to_owned()];
    let error = give_up(refused(reason::NOT_LEADER), false, &servers);
    assert_eq!((error.reason(), error.to_string().contains("a:1, b:2")), (reason::NO_QUORUM.name, true));
    assert_eq!(give_up(refused(reason::BUSY), false, &servers).reason(), reason::BUSY.name);
    assert!(matches!(give_up(refused(reason::NOT_LEADER), true, &servers), Error::Unknown(_)));
    let unheard = give_up(Some(Error::Unreachable("why".to_owned())), false, &servers);
    assert!(matches!(unheard, Error::Unreachable(text) if text.contains("why (asked a:1, b:2)")));
}

#[test]
fn an_http_error_from_a_proxy_counts_as_unreachable() {
    let status = tonic::Status::permission_denied("grpc-status header missing, mapped from HTTP status code 403");
    let failure = Failure::from(status);
    assert_eq!(classify(&failure), Some(Event::Unreachable));
    let message = give_up(Some(failure.into()), false, &["a:1".to_owned()]).to_string();
    assert!(message.contains("such as a proxy, answered with HTTP status 403 (asked a:1)"), "{message}");
}
