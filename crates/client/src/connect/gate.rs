//! The gate of a machine where people log in: `ares gate` vouches there for their accounts, so that their commands need no
//! token. It answers each connection to its socket with a line: `SERVERS PASS`, or `SERVERS ! WHY`.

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
/// Names another place.
const VARIABLE: &str = "ARES_GATE";
/// In place of a pass.
pub const REFUSED: &str = "! ";

/// How long a gate has to begin again.
const RESTART_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it has to answer: it may wait for a directory of accounts.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The answer to this command's first question; `None`: this machine has no gate.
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

/// What the gate says to this command; `None`: there is none, or it does not answer.
pub fn cached_response() -> Option<&'static str> {
    answer().as_ref().ok()?.as_deref()
}

/// The replicas that the gate names, comma-separated. If it does not answer, no other address may take its place: any user
/// of this machine could listen there.
pub fn servers() -> Result<Option<&'static str>, Failure> {
    match answer() {
        Ok(said) => Ok(said.as_deref().and_then(|said| said.split_once(' ')).map(|(servers, _)| servers)),
        Err(why) => Err(Failure::new(UNAVAILABLE, format!("ares gate is not responding on this machine: {why}"))
            .advise("start its service as root, or connect directly with --server and a token from ares login")),
    }
}

/// The failure of a command. If it lacked a token, and the gate did not answer when it asked for a pass, this says so.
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
pub fn refusal<'a>(said: &'a str, servers: &[String]) -> Option<&'a str> {
    let (theirs, why) = said.trim_end().split_once(' ')?;
    why.strip_prefix(REFUSED).filter(|_| theirs.split(',').eq(servers.iter().map(String::as_str)))
}

/// Another pass, for a command that has outlived the one that the gate gave it.
pub fn renewed() -> Option<AccessToken> {
    FIRST_RESPONSE.get()?.as_ref().ok()?.as_ref()?;
    ask(&path()).ok()?.split_once(' ')?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_without_a_token_is_told_that_the_gate_is_down() {
        let told = |reason| {
            let refused = proto::Failure::from(proto::error::refusal(reason, "no token"));
            without(proto::Error::from(refused).into(), "/run/ares/gate: refused").advice
        };
        let advice = told(LOGIN_NEEDED);
        assert!(advice.starts_with("ares gate, which authenticates local users, is not responding: /run/ares/gate"));
        assert!(advice.contains("or connect without it: get a token with ares login USER@HOST"), "{advice}");
        assert!(!told(proto::reason::ROLE_NEEDED).contains("gate"));
    }

    #[test]
    fn a_refusal_matters_to_commands_that_rely_on_the_gate() {
        let servers = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
        let said = "h1:7401,h2:7401 ! root is no person\n";
        assert_eq!(refusal(said, &servers("h1:7401,h2:7401")), Some("root is no person"));
        assert_eq!(refusal(said, &servers("h3:7401")), None);
        assert_eq!(refusal("h1:7401 ares-p-1\n", &servers("h1:7401")), None);
    }
}
