//! Talks to the cluster's replicas: a client from the global options, and calls that several commands make.

pub(crate) mod access_token;
pub mod calls;
pub mod feature_level;
pub mod follow;
pub mod gate;
pub mod local_replica;
pub(crate) mod refusal;
mod replica_cache;
pub mod run_time;
mod runtime;
pub(crate) mod unknown_users;

use std::io;
use std::net::{IpAddr, Ipv6Addr, TcpListener, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use job_runtime::variables::{INITIAL_USER, OWNER};
use proto::{Client, Identity, Patience, Secret, names, v1};
use trust::{AccessToken, Ca, Tls};

pub use reports::replicas::answer_of;

use crate::exit::{FAILURE, Failure};
use crate::global::Global;
use crate::settings::{self, Key, Settings};

pub use runtime::runtime;

/// The address to ask if none is named.
pub const DEFAULT_SERVER: &str = "127.0.0.1:7401";
/// In seconds.
const DEFAULT_TIMEOUT: u64 = 15;

/// The user's directory for what saves a command time, and may be deleted.
pub fn cache_dir() -> Option<PathBuf> {
    let of = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    Some(of("XDG_CACHE_HOME").or_else(|| Some(of("HOME")?.join(".cache")))?.join("ares"))
}

/// A client of the cluster that the options name. It stays with one replica, since a connection costs more than a call.
pub fn client(global: &Global) -> Result<Client, Failure> {
    let mut client = client_with_token(global, &Secret::default())?.staying();
    if global.timeout.is_none() && is_within_attempt(global) {
        // An outage must not fail the job. If it outlasts the lease, the shim ends this process.
        client.patience.call = follow::UNLIMITED_TIMEOUT;
    }
    Ok(client)
}

/// Whether this process belongs to a job, and calls the replicas in the job's environment.
fn is_within_attempt(global: &Global) -> bool {
    std::env::var(job_runtime::variables::INITIAL_SERVER).is_ok_and(|servers| servers == global.server.join(","))
}

/// The job that this process belongs to, if that is a job of the cluster that it calls.
pub(crate) fn enclosing_job(global: &Global) -> Option<u64> {
    if is_within_attempt(global) { numeric_variable("ARES_JOB_ID") } else { None }
}

/// A lent task has its home's array ID, but calls the partner, where that number is an unrelated job.
pub fn refuse_home_array(global: &Global, job_id: u64) -> Result<(), Failure> {
    let is_guest = is_within_attempt(global) && std::env::var_os("ARES_HOME_JOB").is_some();
    let [array, own] = ["ARES_ARRAY_JOB_ID", "ARES_JOB_ID"].map(numeric_variable);
    if is_guest && array == Some(job_id) && own != array {
        return Err(Failure::usage(format!("array {job_id} is in this task's home cluster, not in this one"))
            .advise("change it from there, or use $ARES_JOB_ID for this task"));
    }
    Ok(())
}

fn numeric_variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// A client for calls that need the join token.
pub fn client_with_token(global: &Global, join_token: &Secret) -> Result<Client, Failure> {
    client_of(global, join_token, users_ca()?)
}

/// The CA of the secure cluster that a client talks to: that of ARES_CA, else the user's own setting.
pub fn users_ca() -> Result<Option<Ca>, Failure> {
    let named = settings::chosen(Key::Ca)?.map(|named| parse_ca("ARES_CA, ares config ca", &named)).transpose()?;
    Ok(named.map(access_token::current_ca))
}

/// The CA of a replica or an agent: ARES_CA alone, since a daemon's cluster is not that of the user who starts it.
pub fn daemons_ca() -> Result<Option<Ca>, Failure> {
    let named = Key::Ca.variable_value().filter(|named| !named.is_empty());
    named.map(|named| parse_ca("ARES_CA", &named)).transpose()
}

pub fn parse_ca(whose: &str, text: &str) -> Result<Ca, Failure> {
    text.parse().map_err(|error: String| {
        Failure::usage(format!("{whose}: {error}")).advise("use the value of ARES_CA in a replica's DIR/env")
    })
}

pub fn client_of(global: &Global, join_token: &Secret, ca: Option<Ca>) -> Result<Client, Failure> {
    let token = access_token::token(&servers(global)?, ca)?;
    client_holding(global, join_token, ca, token)
}

/// A client that sends no token, so that a replica on this machine knows it by its account.
pub fn client_of_account(global: &Global) -> Result<Client, Failure> {
    client_holding(global, &Secret::default(), users_ca()?, None)
}

fn client_holding(
    global: &Global,
    join_token: &Secret,
    ca: Option<Ca>,
    token: Option<AccessToken>,
) -> Result<Client, Failure> {
    let servers = replica_cache::with_leader_first(servers(global)?);
    let identity = holding(token.as_ref(), ca, Identity::new(cluster_id(global)?, join_token.expose())?)?;
    let identity = identity.named(&user());
    let (known, given) = (replica_cache::load_cached(&servers), servers.clone());
    let keep = Box::new(move |members: &proto::Members| replica_cache::save(&given, members));
    let mut client = Client::following(servers, identity, known, keep);
    let call = timeout(global);
    client.patience = Patience { call, attempt: call.min(Duration::from_secs(5)) };
    client.on_silence = Some(silent);
    client.on_stranger = Some(stranger);
    client.on_leader = Some(replica_cache::save_leader);
    if is_within_attempt(global) {
        client.find_members = Some(replica_cache::load_from_agent);
    }
    // On a replica's machine ARES_CA is not needed, and jobs run on others.
    client.takes_ca = true;
    client.on_ended = token.filter(AccessToken::is_pass).map(|_| gate::renewed as fn() -> Option<AccessToken>);
    Ok(client)
}

/// For a request on which the leader waits for up to `timeout`. An attempt gets at most half of its call's remaining time.
pub fn allow_slow_response(client: &mut Client, timeout: Duration) {
    client.patience = Patience { call: client.patience.call.saturating_add(2 * timeout), attempt: timeout };
    client.on_silence = None;
}

/// Adds what a secure cluster asks for: encryption, and the user's access token if there is one.
pub fn known_to(servers: &[String], ca: Option<Ca>, identity: Identity) -> Result<Identity, Failure> {
    holding(access_token::token(servers, ca)?.as_ref(), ca, identity)
}

fn holding(token: Option<&AccessToken>, ca: Option<Ca>, identity: Identity) -> Result<Identity, Failure> {
    Ok(match token {
        Some(token) => identity.trusting(tls(Some(access_token::current_ca(token.ca)))?).holding(token),
        None => identity.trusting(tls(ca)?),
    })
}

/// The replicas that other machines can reach; if there are none, all of them.
pub fn reachable(client: &Client) -> Vec<String> {
    let (near, far): (Vec<_>, Vec<_>) = client.members().into_iter().partition(|server| is_loopback(server));
    if far.is_empty() { near } else { far }
}

/// Encryption for a program without a certificate.
pub fn tls(ca: Option<Ca>) -> Result<Option<Tls>, Failure> {
    ca.map(Tls::for_client).transpose().map_err(|error| Failure::new(FAILURE, error.to_string()))
}

/// How long a call may take.
pub fn timeout(global: &Global) -> Duration {
    Duration::from_secs(global.timeout.unwrap_or(DEFAULT_TIMEOUT).max(1))
}

/// Tells the user about a call without an answer, while the call goes on.
fn silent(address: &str, left: Duration) {
    // Without --timeout some commands retry without end.
    let left = match left.as_secs() {
        left @ ..86_400 => format!(" for {} s", left.max(1)),
        _ => String::new(),
    };
    eprintln!(
        "{address} has not responded for 2 s; still trying{left}. Use --server or ARES_SERVER to choose other \
         replicas."
    );
}

fn stranger(address: &str) {
    eprintln!("{address} belongs to another cluster than the other replicas, and is ignored. See ares cluster status.");
}

pub fn servers(global: &Global) -> Result<Vec<String>, Failure> {
    let named = |servers: &mut dyn Iterator<Item = &str>| -> Vec<String> {
        servers.map(|server| server.trim().to_owned()).filter(|server| !server.is_empty()).collect()
    };
    let mut servers = named(&mut global.server.iter().map(String::as_str));
    if servers.is_empty() {
        let kept = Settings::load()?;
        servers = match kept.get(Key::Server) {
            Some(kept) => named(&mut kept.split(',')),
            None => match gate::servers()? {
                Some(servers) => named(&mut servers.split(',')),
                None => named(
                    &mut own_replica(&local_replica::service_file("server"))
                        .or_else(settings::system_servers)
                        .unwrap_or_else(|| default_server().to_owned())
                        .split(','),
                ),
            },
        };
    }
    servers.iter().map(|server| address(server)).collect()
}

/// The replica's address from its service's file, which only root and the service account can read.
fn own_replica(file: &Path) -> Option<String> {
    let env = std::fs::read_to_string(local_replica::data_dir(file)?.join("env")).ok()?;
    let servers = env.lines().find_map(|line| line.strip_prefix("export ARES_SERVER="))?;
    servers.split(',').next().map(str::to_owned)
}

/// The default, with a warning if the user's settings may have named another one.
fn default_server() -> &'static str {
    static WARN_ONCE: Once = Once::new();
    WARN_ONCE.call_once(|| {
        settings::emptied()
            .iter()
            .for_each(|warning| eprintln!("Using the default server {DEFAULT_SERVER}: {warning}."))
    });
    DEFAULT_SERVER
}

/// An IPv6 address without brackets, and the port behind it.
fn without_brackets(text: &str) -> Option<(&str, &str)> {
    text.rsplit_once(':').filter(|(host, port)| host.parse::<Ipv6Addr>().is_ok() && port.parse::<u16>().is_ok())
}

/// Checks an address to listen on. There an IPv6 address may lack its brackets.
pub fn to_listen(text: &str) -> Result<(), Failure> {
    if without_brackets(text).is_some() { Ok(()) } else { address(text).map(drop) }
}

/// Rejects a listen address that this host lacks. A port in use is detected only at startup.
pub fn can_listen(option: &str, text: &str) -> Result<(), Failure> {
    to_listen(text).map_err(|failure| failure.about(option))?;
    let bind = || {
        let found = text.to_socket_addrs()?.next().ok_or_else(|| io::Error::other("it contains no address"))?;
        let any_port = std::net::SocketAddr::new(found.ip(), 0);
        TcpListener::bind(any_port).map_err(|error| names::not_bound(any_port, error))
    };
    bind().map(drop).map_err(|error| Failure::usage(format!("{option} {text:?}: {error}")))
}

/// Checks for the form host:port, so that a typo is a usage error and not a timeout.
pub fn address(text: &str) -> Result<String, Failure> {
    if let Some((host, port)) = without_brackets(text) {
        return Err(Failure::usage(format!("{text:?} has an IPv6 address without brackets"))
            .advise(format!("use [{host}]:{port}")));
    }
    let plain =
        |host: &str| !host.is_empty() && host.chars().all(|c| c.is_ascii_graphic() && !"/@?#\"<>\\^`{|}".contains(c));
    match text.rsplit_once(':') {
        Some((host, port)) if plain(host) && port.parse::<u16>().is_ok() => Ok(text.to_owned()),
        _ => {
            Err(Failure::usage(format!("{text:?} is not a valid address"))
                .advise("use host:port, such as 127.0.0.1:7401"))
        }
    }
}

/// Whether an address leads to this machine itself.
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// The cluster id in the options; empty for any cluster.
pub fn cluster_id(global: &Global) -> Result<&str, Failure> {
    let id = global.cluster_id.as_str();
    if id.is_empty() || (id.len() == 32 && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))) {
        return Ok(id);
    }
    Err(Failure::usage(format!("--cluster-id {id:?} is not a cluster id: expected 32 hex digits"))
        .advise("copy it from ares cluster status -o json or a replica's DIR/env, or omit it"))
}

/// The user name that the cluster shows for this client's jobs.
pub async fn shown_user(client: &Client) -> Result<String, proto::Error> {
    if !client.is_encrypted() {
        return Ok(user());
    }
    match client.list_people(v1::ListPeopleRequest { read: v1::ReadMode::Stale.into() }).await {
        // A cluster that is being secured offers TLS while it is still open.
        Err(error) if error.reason() == proto::reason::CONFLICT.name => Ok(user()),
        reply => Ok(reply?.you.map(|you| you.name).unwrap_or_default()),
    }
}

/// The user name that the client sends. Open clusters believe it.
pub fn user() -> String {
    let variable = |name: &str| std::env::var(name).ok().filter(|user| !user.is_empty());
    let named = ["USER", "LOGNAME"].into_iter().find_map(variable);
    variable(OWNER).filter(|_| named == variable(INITIAL_USER)).or(named).unwrap_or_else(|| {
        let uid = nix::unistd::getuid();
        match nix::unistd::User::from_uid(uid) {
            Ok(Some(user)) => user.name,
            _ => format!("uid {uid}"),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_replica_is_found_through_the_server_config_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("server.toml");
        assert_eq!(own_replica(&file), None);
        std::fs::write(&file, format!("dir = {:?}\n", dir.path())).expect("written");
        assert_eq!(own_replica(&file), None, "the package is on each machine, and a replica on few");
        std::fs::write(dir.path().join("env"), "export ARES_SERVER=10.0.0.5:7401,10.0.0.6:7401\n").expect("written");
        assert_eq!(own_replica(&file).as_deref(), Some("10.0.0.5:7401"));
    }

    #[test]
    fn an_address_is_host_and_port() {
        for good in ["127.0.0.1:7401", "[::1]:7401", "gpu-1.lan:1"] {
            assert!(address(good).is_ok(), "{good}");
        }
        for bad in ["", "host", ":7401", "host:", "host:99999", "http://host:7401", "a b:1", "host:x"] {
            assert!(address(bad).is_err_and(|failure| failure.code == crate::exit::USAGE), "{bad}");
        }
        assert!(address("fd99::13:7501").is_err_and(|failure| failure.advice == "use [fd99::13]:7501"));
        assert!(to_listen("fd99::13:7501").is_ok() && to_listen("host").is_err());
    }
}
