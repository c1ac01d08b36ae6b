//! The client of `ares gate`, which authenticates a login node's accounts so that they need no token. It answers each
//! connection with one line: `SERVERS PASS` or `SERVERS ! WHY`.

use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use proto::reason::{LOGIN_NEEDED, TLS_NEEDED};
use trust::AccessToken;

use crate::exit::{Failure, UNAVAILABLE};

/// Only root can put anything there, so no other user can pass for the gate.
pub const SOCKET: &str = "/run/ares/gate";
/// Overrides the socket's path.
const VARIABLE: &str = "ARES_GATE";
/// Starts a refusal, which replaces the pass in a response.
pub const REFUSED: &str = "! ";

/// How long to wait for a restarting gate.
const RESTART_TIMEOUT: Duration = Duration::from_secs(2);
/// Allows for a slow account lookup in the gate.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The gate's first response; `None` if this host has no gate.
static FIRST_RESPONSE: OnceLock<Result<Option<String>, String>> = OnceLock::new();

fn path() -> PathBuf {
    std::env::var_os(VARIABLE).filter(|path| !path.is_empty()).map_or_else(|| SOCKET.into(), PathBuf::from)
}

fn answer() -> &'static Result<Option<String>, String> {
    FIRST_RESPONSE.get_or_init(|| {
        let path = path();
        if !path.exists() {
            return Ok(None);
        }
        ask(&path).map(Some).map_err(|error| format!("{}: {error}", path.display()))
    })
}

fn ask(path: &Path) -> io::Result<String> {
    let began = Instant::now();
    let mut gate = loop {
        match UnixStream::connect(path) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && began.elapsed() < RESTART_TIMEOUT => {
                std::thread::sleep(Duration::from_millis(50));
            }
            connected => break connected?,
        }
    };
    gate.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let mut text = String::new();
    gate.read_to_string(&mut text)?;
    if text.ends_with('\n') { Ok(text) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// `None` if there is no gate or it does not respond.
pub fn cached_response() -> Option<&'static str> {
    answer().as_ref().ok()?.as_deref()
}

/// The replicas that the gate names, comma-separated. If it does not answer, no other address may take its place: any user
/// of this machine could listen there.
pub fn servers() -> Result<Option<&'static str>, Failure> {
    match answer() {
        Ok(response) => {
            Ok(response.as_deref().and_then(|response| response.split_once(' ')).map(|(servers, _)| servers))
        }
        Err(why) => Err(Failure::new(UNAVAILABLE, format!("ares gate is not responding on this machine: {why}"))
            .advise("start its service as root, or connect directly with --server and a token from ares login")),
    }
}

/// Explains a missing token by an unresponsive gate, if that was the cause.
pub fn explain_failure(failure: Failure) -> Failure {
    match FIRST_RESPONSE.get() {
        Some(Err(why)) => without(failure, why),
        _ => failure,
    }
}

/// `why`: the gate does not answer.
fn without(failure: Failure, why: &str) -> Failure {
    if ![LOGIN_NEEDED.name, TLS_NEEDED.name].contains(&failure.reason.as_str()) {
        return failure;
    }
    let gate = format!("ares gate, which authenticates local users, is not responding: {why}");
    let advice = format!("{gate}. Ask an admin to start its service, or connect without it: {}", failure.advice);
    failure.advise(advice)
}

/// Why the gate gives this account no pass, if the command relies on the gate.
pub fn refusal<'a>(response: &'a str, servers: &[String]) -> Option<&'a str> {
    let (theirs, why) = response.trim_end().split_once(' ')?;
    why.strip_prefix(REFUSED).filter(|_| theirs.split(',').eq(servers.iter().map(String::as_str)))
}

/// A new pass, for a command whose first one has expired.
pub fn renewed() -> Option<AccessToken> {
    FIRST_RESPONSE.get()?.as_ref().ok()?.as_ref()?;
    ask(&path()).ok()?.split_once(' ')?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_without_a_token_reports_that_the_gate_is_down() {
        let advice_for = |reason| {
            let refused = proto::Failure::from(proto::error::refusal(reason, "no token"));
            without(proto::Error::from(refused).into(), "/run/ares/gate: refused").advice
        };
        let advice = advice_for(LOGIN_NEEDED);
        assert!(advice.starts_with("ares gate, which authenticates local users, is not responding: /run/ares/gate"));
        assert!(advice.contains("or connect without it: get a token with ares login USER@HOST"), "{advice}");
        assert!(!advice_for(proto::reason::ROLE_NEEDED).contains("gate"));
    }

    #[test]
    fn a_refusal_from_the_login_gate_is_ignored_for_other_servers() {
        let servers = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
        let response = "h1:7401,h2:7401 ! root is no person\n";
        assert_eq!(refusal(response, &servers("h1:7401,h2:7401")), Some("root is no person"));
        assert_eq!(refusal(response, &servers("h3:7401")), None);
        assert_eq!(refusal("h1:7401 ares-p-1\n", &servers("h1:7401")), None);
    }
}
