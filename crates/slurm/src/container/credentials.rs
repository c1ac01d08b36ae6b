//! Passes a login from Enroot's `.credentials`, a netrc file, to skopeo.

use std::path::PathBuf;
use std::process::Command;
use std::{env, fs, io};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::json;
use tempfile::NamedTempFile;

use super::tool;
use crate::node_process::scratch_dir;

/// A private file for skopeo's `--authfile`, if the user has such a login and has not named a file for skopeo.
pub fn auth_file(registry: &str) -> io::Result<Option<NamedTempFile>> {
    let path = enroot_dir().filter(|_| env::var_os("REGISTRY_AUTH_FILE").is_none());
    let netrc = path.and_then(|dir| fs::read_to_string(dir.join(".credentials")).ok()).unwrap_or_default();
    let Some(login) = login(&netrc, registry)? else { return Ok(None) };
    let file = NamedTempFile::new_in(scratch_dir()?)?;
    fs::write(&file, json!({"auths": {registry: {"auth": BASE64_STANDARD.encode(login)}}}).to_string())?;
    Ok(Some(file))
}

fn enroot_dir() -> Option<PathBuf> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let config = || variable("XDG_CONFIG_HOME").or_else(|| Some(env::home_dir()?.join(".config")));
    variable("ENROOT_CONFIG_PATH").or_else(|| Some(config()?.join("enroot")))
}

/// Returns `USER:PASSWORD`. As in Enroot, the shell expands a password that starts with `$`.
fn login(netrc: &str, registry: &str) -> io::Result<Option<String>> {
    let host = registry.split(':').next().unwrap_or_default();
    let is_hub = |host: &str| host == "docker.io" || host.ends_with(".docker.io");
    for line in netrc.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let ["machine", node, "login", user, "password", password, ..] = words[..] else { continue };
        if node == host || is_hub(node) && is_hub(host) {
            let password = if password.starts_with('$') { expand(&words[5..].join(" "))? } else { password.to_owned() };
            return Ok(Some(format!("{user}:{password}")));
        }
    }
    Ok(None)
}

fn expand(expression: &str) -> io::Result<String> {
    // Other users can read a process's arguments, but not its environment.
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", r#"eval "printf %s $EXPRESSION""#]).env("EXPRESSION", expression);
    Ok(String::from_utf8_lossy(&tool::output(&mut shell, &[0])?).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registry_gets_only_its_own_login() {
        let netrc = "# machine a.example login old password old\n\
                     machine a.example login $oauthtoken password se$cret\n\
                     machine auth.docker.io login ann password $(echo a b | tr -d ' ')";
        let logins = ["a.example:5000", "docker.io", "b.a.example"].map(|registry| login(netrc, registry).unwrap());
        assert_eq!(logins, [Some("$oauthtoken:se$cret".into()), Some("ann:ab".into()), None]);
    }
}
