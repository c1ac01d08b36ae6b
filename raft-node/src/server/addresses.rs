//! A replica's listen and advertised addresses: from the options, or else from `addresses.json`, which records the last
//! start.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use serde::{Deserialize, Serialize};
use web::Site;

use super::address_monitor;
use super::options::ServerError;
use crate::data_dir::identity::{self, DataDir};
use crate::data_dir::metadata_files::ADDRESS_FILE;
use crate::data_dir::{IDENTITY, members_file};
use crate::replica::Peer;

pub(super) const DEFAULT_LISTEN: &str = "127.0.0.1:7401";
pub(super) const DEFAULT_PEER_LISTEN: &str = "127.0.0.1:7400";
/// The addresses of a first start that has not finished.
const FIRST_START_FILE: &str = ".first-addresses.json";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Addresses {
    /// Where others reach the replica.
    api: String,
    peer: String,
    /// The listen address; empty in files from versions that stored only the advertised one.
    #[serde(default)]
    listen_api: String,
    #[serde(default)]
    listen_peer: String,
    /// Whether the user gave the host under which others reach it; a detected host is detected anew at each start.
    /// `None` in files that an earlier release wrote.
    #[serde(default)]
    advertised: Option<bool>,
}

/// One port's addresses at the last start.
#[derive(Clone, Copy)]
pub(super) struct PreviousAddresses<'a> {
    reached: &'a str,
    listens: &'a str,
    advertised: Option<bool>,
}

/// Where a replica listens on one port, and the host under which others reach it there, if that differs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ListenAddress {
    pub(super) listen: String,
    pub(super) host: Option<String>,
    /// The IP address advertised at the last start, if the port listens on all interfaces.
    previous_ip: Option<IpAddr>,
}

impl ListenAddress {
    /// Uses the given address, or else the last one together with the host under which others reached it.
    pub(super) fn find(
        given: Option<&String>,
        advertise: Option<&String>,
        last: Option<PreviousAddresses<'_>>,
        default: &str,
    ) -> Self {
        let host = |addr: &str| addr.rsplit_once(':').map(|(host, _)| host.to_owned());
        let (listen, kept) = match (given, last) {
            (Some(given), _) => (given.clone(), None),
            (None, Some(PreviousAddresses { reached, listens: "", .. })) => (reached.to_owned(), None),
            (None, Some(PreviousAddresses { reached, listens, .. })) => {
                (listens.to_owned(), host(reached).filter(|it| Some(it) != host(listens).as_ref()))
            }
            (None, None) => (default.to_owned(), None),
        };
        let everywhere = listen.parse().is_ok_and(|listen: SocketAddr| listen.ip().is_unspecified());
        let was_given =
            |ip: &IpAddr| last.and_then(|last| last.advertised).unwrap_or_else(|| proto::names::is_gone(*ip));
        let last_ip = last.and_then(|last| host(last.reached)?.trim_matches(['[', ']']).parse().ok());
        let previous_ip = last_ip.filter(|ip| everywhere && !was_given(ip));
        Self { listen, host: advertise.cloned().or(kept.filter(|_| previous_ip.is_none())), previous_ip }
    }

    /// The address at which others reach the port, given the address that the socket got.
    pub(super) fn advertised(&self, bound: &str) -> String {
        match &self.host {
            Some(host) => with_host(host, bound),
            None => {
                let found =
                    bound.parse().ok().and_then(|bound| address_monitor::of_everywhere(bound, self.previous_ip));
                found.unwrap_or_else(|| bound.to_owned())
            }
        }
    }
}

impl Addresses {
    pub(super) fn new(peer: &Peer, listen_api: &str, listen_peer: &str, advertised: Option<bool>) -> Self {
        Self {
            api: peer.api_addr.clone(),
            peer: peer.peer_addr.clone(),
            listen_api: listen_api.to_owned(),
            listen_peer: listen_peer.to_owned(),
            advertised,
        }
    }

    /// The last addresses of the API's port and of Raft's.
    pub(super) fn both(&self) -> (PreviousAddresses<'_>, PreviousAddresses<'_>) {
        let advertised = self.advertised;
        let api = PreviousAddresses { reached: &self.api, listens: &self.listen_api, advertised };
        (api, PreviousAddresses { reached: &self.peer, listens: &self.listen_peer, advertised })
    }
}

/// Where callers reach a service listener, given as `listen` and bound to `bound`. The API's names, among which the site
/// certificate's is preferred, lead there only if both listen on the same network.
pub(super) fn service_address(
    (listen, bound): (&str, &str),
    (api, api_bound): (&ListenAddress, &str),
    site: &Site,
) -> String {
    let ip = |address: &str| address.parse().ok().map(|address: SocketAddr| address.ip());
    let certificate = site.certificate.as_ref().filter(|it| !api.host.as_ref().is_some_and(|host| it.covers(host)));
    let site_name = certificate.and_then(|it| it.first_name());
    let host = match ip(bound) {
        Some(own) if own.is_loopback() => return bound.to_owned(),
        Some(own) if own.is_unspecified() || Some(own) == ip(api_bound) => site_name.or_else(|| api.host.clone()),
        _ if ip(listen).is_none() => Some(proto::names::host(listen).to_owned()),
        _ => site_name,
    };
    ListenAddress { host, ..api.clone() }.advertised(bound)
}

/// Refuses to join a remote cluster from a loopback address, which usually means that `--listen` was forgotten.
pub(super) async fn reject_loopback_join(
    place: &ListenAddress,
    reached: &str,
    through: &[String],
) -> Result<(), ServerError> {
    let is_hidden = place.host.is_none() && reached.parse().is_ok_and(|at: SocketAddr| at.ip().is_loopback());
    if !is_hidden || !proto::names::is_elsewhere(through.first().map_or("", String::as_str)).await {
        return Ok(());
    }
    let what = "the cluster is on another host, which cannot reach it: use a routable address for --listen and \
         --peer-listen";
    Err(ServerError::Listen { addr: reached.to_owned(), what: what.to_owned() })
}

fn with_host(host: &str, addr: &str) -> String {
    let port = addr.rsplit_once(':').map(|(_, port)| port).unwrap_or_default();
    format!("{host}:{port}")
}

/// The addresses at the last start.
pub(super) fn last_addresses(dir: &Path) -> Result<Option<Addresses>, ServerError> {
    let path = dir.join(ADDRESS_FILE);
    match fs::read(&path) {
        Ok(bytes) => {
            let read = serde_json::from_slice(&bytes);
            if let Err(error) = &read {
                tracing::warn!(path = %path.display(), %error, "this file is damaged; rewriting it");
            }
            Ok(read.ok())
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ServerError::file(&path, error)),
    }
}

/// Saves the addresses before a new replica gets its identity, so that an interrupted first start resumes with them.
pub(super) fn begin_first_start(dir: &Path, api: &ListenAddress, peer: &ListenAddress) -> Result<(), ServerError> {
    // The start itself reports an unusable directory.
    let Some(_lock) = DataDir::lock(dir).ok().filter(|home| home.check_empty().is_ok()) else { return Ok(()) };
    let reached = Peer { api_addr: api.advertised(&api.listen), peer_addr: peer.advertised(&peer.listen) };
    let addresses = Addresses::new(&reached, &api.listen, &peer.listen, Some(api.host.is_some()));
    let bytes = serde_json::to_vec(&addresses).map_err(|error| ServerError::file(dir, error))?;
    write_private(&dir.join(FIRST_START_FILE), &bytes)
}

pub(super) fn interrupted_first_start(dir: &Path) -> Option<Addresses> {
    let bytes = fs::read(dir.join(FIRST_START_FILE)).ok().filter(|_| dir.join(IDENTITY).exists())?;
    serde_json::from_slice(&bytes).ok()
}

pub(super) fn finish_first_start(dir: &Path) {
    let _ = fs::remove_file(dir.join(FIRST_START_FILE));
}

/// This replica's addresses in the saved membership. Other hosts could not reach it at the loopback default.
pub(super) fn noted_addresses(dir: &Path) -> Option<Addresses> {
    let home = dir.join(IDENTITY).exists().then(|| DataDir::lock(dir).ok())??;
    let noted = members_file::load_members(&home).remove(&home.identity().ok()??.replica)?;
    Some(Addresses::new(&noted, "", "", None))
}

/// The addresses at which the replica of this directory was last reached.
pub(crate) fn last_peer(dir: &Path) -> Result<Option<Peer>, ServerError> {
    Ok(last_addresses(dir)?.map(|Addresses { api, peer, .. }| Peer { peer_addr: peer, api_addr: api }))
}

/// The addresses at which others reach a replica that listens at these.
pub(crate) fn advertised_addresses(listens: &Peer) -> Peer {
    let of = |addr: &String| {
        let everywhere = addr.parse().ok().and_then(|bound| address_monitor::of_everywhere(bound, None));
        everywhere.unwrap_or_else(|| addr.clone())
    };
    Peer { peer_addr: of(&listens.peer_addr), api_addr: of(&listens.api_addr) }
}

/// Notes where the replica listens at its next start, unless other addresses are given, and where it is reached.
pub(crate) fn note_addresses(dir: &Path, listens: &Peer, reached: &Peer) -> Result<(), ServerError> {
    write_addresses(dir, &Addresses::new(reached, &listens.api_addr, &listens.peer_addr, Some(false)))
}

pub(super) fn write_addresses(dir: &Path, addresses: &Addresses) -> Result<(), ServerError> {
    let addresses = serde_json::to_vec(addresses).map_err(|error| ServerError::file(dir, error))?;
    write_private(&dir.join(ADDRESS_FILE), &addresses)
}

pub(super) fn write_private(path: &Path, bytes: &[u8]) -> Result<(), ServerError> {
    identity::write_private(path, bytes).map_err(|error| ServerError::file(path, error))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proto::names;

    use super::*;
    use crate::data_dir::identity::{ClusterId, Identity};

    #[test]
    fn the_service_address_uses_the_api_hostname_only_if_it_listens_on_that_address() {
        for (listen, bound, host, expected) in [
            ("localhost:0", "127.0.0.1:7402", Some("head"), "127.0.0.1:7402"),
            ("0.0.0.0:7402", "0.0.0.0:7402", Some("head"), "head:7402"),
            ("192.0.2.1:7402", "192.0.2.1:7402", Some("head"), "head:7402"),
            ("192.0.2.1:7402", "192.0.2.1:7402", None, "192.0.2.1:7402"),
            ("198.51.100.1:0", "198.51.100.1:7402", Some("head"), "198.51.100.1:7402"),
            ("models:7402", "198.51.100.1:7402", Some("head"), "models:7402"),
        ] {
            let api = ListenAddress::find(None, host.map(str::to_owned).as_ref(), None, DEFAULT_LISTEN);
            assert_eq!(service_address((listen, bound), (&api, "192.0.2.1:7401"), &Site::default()), expected);
        }
    }

    #[test]
    fn a_restart_reuses_the_previous_listen_and_advertised_addresses() {
        let place = |given: Option<&str>, advertise: Option<&str>, last: Option<(&'static str, &'static str)>| {
            let last = last.map(|(reached, listens)| PreviousAddresses { reached, listens, advertised: Some(true) });
            let (given, advertise) = (given.map(str::to_owned), advertise.map(str::to_owned));
            let place = ListenAddress::find(given.as_ref(), advertise.as_ref(), last, "127.0.0.1:7401");
            (place.listen.clone(), place.advertised(&place.listen))
        };
        let both = |listen: &str, reached: &str| (listen.to_owned(), reached.to_owned());
        let last = Some(("gpu-1:7401", "0.0.0.0:7401"));
        assert_eq!(place(None, None, None), both("127.0.0.1:7401", "127.0.0.1:7401"));
        assert_eq!(place(None, None, last), both("0.0.0.0:7401", "gpu-1:7401"));
        assert_eq!(place(None, Some("gpu-2"), last), both("0.0.0.0:7401", "gpu-2:7401"));
        assert_eq!(place(Some("10.0.0.1:1"), None, last), both("10.0.0.1:1", "10.0.0.1:1"));
        let reached = |listen: &str| place(Some(listen), None, None).1.parse::<SocketAddr>().expect("an address");
        for everywhere in ["0.0.0.0:7401", "[::]:7401"] {
            assert!(!reached(everywhere).ip().is_unspecified() && reached(everywhere).port() == 7401, "{everywhere}");
        }
        let older = Some(("10.0.0.1:7401", ""));
        assert_eq!(place(None, None, older), both("10.0.0.1:7401", "10.0.0.1:7401"), "a file without the difference");
    }

    #[test]
    fn a_detected_address_is_detected_again_but_a_configured_one_is_kept() {
        // Reserved for documentation: no machine has it.
        let reached = |reached, advertised| {
            let last = PreviousAddresses { reached, listens: "0.0.0.0:7401", advertised };
            ListenAddress::find(None, None, Some(last), DEFAULT_LISTEN).advertised("0.0.0.0:7401")
        };
        let found = names::by_default_route(Ipv4Addr::UNSPECIFIED.into()).map(|ip| format!("{ip}:7401"));
        assert_eq!(reached("192.0.2.1:7401", Some(false)), found.unwrap_or("192.0.2.1:7401".to_owned()));
        assert_eq!(reached("192.0.2.1:7401", Some(true)), "192.0.2.1:7401");
        assert_eq!(reached("192.0.2.1:7401", None), "192.0.2.1:7401", "the first release did not say");
        assert_eq!(reached("gpu-1:7401", Some(true)), "gpu-1:7401");
        // A service passes the same listen address at each start, but a VPN may have become the default route since.
        let last = PreviousAddresses { reached: "192.0.2.1:7401", listens: "0.0.0.0:7401", advertised: Some(false) };
        let place = ListenAddress::find(Some(&"0.0.0.0:7401".to_owned()), None, Some(last), DEFAULT_LISTEN);
        assert_eq!((place.host, place.previous_ip), (None, Some([192, 0, 2, 1].into())));
    }

    #[tokio::test]
    async fn a_replica_on_loopback_cannot_join_a_remote_cluster() {
        // Reserved for documentation: no machine has it.
        let (far, near) = (["192.0.2.1:7401".to_owned()], ["127.0.0.1:7401".to_owned()]);
        let refusal = async |advertise: Option<&str>, reached: &str, through: &[String]| {
            let place = ListenAddress::find(None, advertise.map(str::to_owned).as_ref(), None, DEFAULT_LISTEN);
            reject_loopback_join(&place, reached, through)
                .await
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default()
        };
        assert!(refusal(None, DEFAULT_LISTEN, &far).await.contains("--peer-listen"));
        assert_eq!(refusal(None, DEFAULT_LISTEN, &near).await, "");
        assert_eq!(refusal(None, "10.0.0.5:7401", &far).await, "");
        assert_eq!(refusal(Some("127.0.0.1"), DEFAULT_LISTEN, &far).await, "", "through a tunnel");
    }

    #[test]
    fn a_lost_address_file_falls_back_to_the_members_file() {
        let dir = tempfile::tempdir().expect("a directory");
        assert!(noted_addresses(dir.path()).is_none());
        let home = DataDir::lock(dir.path()).expect("locked");
        let mine = Identity::new(ClusterId([7; 16]), identity::Stage::Member);
        home.write(&mine).expect("written");
        let peer = Peer { peer_addr: "10.0.0.5:7400".to_owned(), api_addr: "10.0.0.5:7401".to_owned() };
        members_file::save_members(&home, &[(mine.replica, peer)].into()).expect("written");
        drop(home);
        fs::write(dir.path().join(ADDRESS_FILE), "").expect("emptied");
        assert!(last_addresses(dir.path()).expect("damaged, so lost").is_none());
        let noted = noted_addresses(dir.path()).expect("noted");
        let place = ListenAddress::find(None, None, Some(noted.both().0), DEFAULT_LISTEN);
        assert_eq!(place.listen, "10.0.0.5:7401");
    }

    #[test]
    fn a_restored_wildcard_listener_advertises_its_hosts_address() {
        let dir = tempfile::tempdir().expect("a directory");
        let listens = Peer { peer_addr: "0.0.0.0:7400".to_owned(), api_addr: "0.0.0.0:7401".to_owned() };
        let advertised = advertised_addresses(&listens);
        assert!(
            !advertised.api_addr.starts_with("0.0.0.0") && advertised.peer_addr.ends_with(":7400"),
            "{advertised:?}"
        );
        note_addresses(dir.path(), &listens, &advertised).expect("noted");
        let noted = last_addresses(dir.path()).expect("read").expect("there");
        let place = ListenAddress::find(None, None, Some(noted.both().0), DEFAULT_LISTEN);
        assert_eq!((place.listen.as_str(), place.advertised("0.0.0.0:7401")), ("0.0.0.0:7401", advertised.api_addr));
        let fixed = Peer { peer_addr: "[::1]:7400".to_owned(), api_addr: "gpu-1:7401".to_owned() };
        assert_eq!(advertised_addresses(&fixed), fixed);
    }

    #[test]
    fn the_address_file_is_compatible_with_older_releases() {
        let older: Addresses = serde_json::from_str(r#"{"api":"a:1","peer":"a:2"}"#).expect("read");
        assert_eq!((older.api.as_str(), older.listen_api.as_str(), older.advertised), ("a:1", "", None));
        let peer = Peer { peer_addr: "a:2".to_owned(), api_addr: "a:1".to_owned() };
        let text = serde_json::to_string(&Addresses::new(&peer, "0.0.0.0:1", "0.0.0.0:2", None)).expect("encodes");
        assert!(text.starts_with(r#"{"api":"a:1","peer":"a:2","#), "{text}");
    }
}
