//! Gives a job those of its user's variables that it is known to read, as if it ran in the user's shell.

use std::collections::{BTreeMap, BTreeSet};

use job_runtime::variables::{NODE_VARIABLES, RANK_VARIABLES, RESERVED_VARIABLES, SEARCH_PATHS};
use proto::v1;

use super::scripts::{Script, Scripts};
use super::{environment, python_path};
use crate::exit::Failure;
use crate::lint::script_startup::is_login_shell;
use crate::user_text::{shell_parts, shell_script, variable_reads};

/// Variables such as `DISPLAY`, which are meaningless on another host.
const OF_THE_SESSION: [&str; 7] =
    ["DISPLAY", "WAYLAND_DISPLAY", "XAUTHORITY", "XDG_RUNTIME_DIR", "SSH_CLIENT", "SSH_CONNECTION", "SSH_TTY"];
/// Settings of NCCL, libfabric and UCX. No script names them, and without them a job still runs, but perhaps over TCP.
const FABRIC_PREFIXES: [&str; 3] = ["NCCL_", "FI_", "UCX_"];
/// Images and environment modules set such variables to describe an installation.
const INSTALLATION_SUFFIXES: [&str; 4] = ["_VERSION", "_HOME", "_ROOT", "_DIR"];
/// Words in the names of secrets, as in `HF_TOKEN_WRITE` and `MYSQL_PWD`.
const SECRET_WORDS: [&str; 12] =
    ["TOKEN", "KEY", "KEYS", "APIKEY", "PASS", "PWD", "PAT", "AUTH", "CREDS", "COOKIE", "DSN", "WEBHOOK"];
/// These also count within a word, as in `PGPASSWORD`.
const SECRET_PARTS: [&str; 5] = ["SECRET", "PASSW", "PASSPHRASE", "CREDENTIAL", "CONNECTION_STRING"];

/// `own` has the user's variables that mean the same on another machine.
///
/// The cluster stores a job's variables, and a partner cluster receives them. So a secret, or anything for a partner,
/// goes only where the user has asked for it, and the job is refused otherwise.
pub(super) fn add(spec: &mut v1::JobSpec, scripts: &Scripts, own: &BTreeMap<String, String>) -> Result<(), Failure> {
    let may_leave = spec.abroad.is_some();
    let has_image = !spec.image.is_empty();
    let body = spec.body.get_or_insert_default();
    let surely_read = surely_read_by(body, scripts);
    let mut read = surely_read.clone();
    for script in scripts.all() {
        read.extend(variable_reads::by_python(&script.text).into_iter().map(str::to_owned));
        if script.is_shell {
            read.extend(variable_reads::expanded_by_shell(&script.text).into_iter().map(str::to_owned));
        }
    }
    if !has_image && scripts.words(body).iter().any(|word| is_python(word)) {
        read.insert(python_path::VARIABLE.to_owned());
    }
    let mut withheld = Vec::new();
    for (name, value) in own {
        if body.env.contains_key(name) || is_provided(name, has_image) {
            continue;
        }
        let needs_consent = may_leave || is_secret(name, value);
        if !needs_consent && (read.contains(name) || is_fabric_setting(name)) {
            body.env.insert(name.clone(), value.clone());
        } else if surely_read.contains(name) && !value.is_empty() && !may_set_itself(body, scripts, name) {
            withheld.push(name.as_str());
        }
    }
    if withheld.is_empty() {
        return Ok(());
    }
    let rule = if may_leave { "a partner cluster gets no variable" } else { "a secret is not sent" };
    Err(Failure::usage(format!("the job reads {}, but {rule} unless you ask", withheld.join(", "))).advise(format!(
        "add --export {}, or -e {}= to run without",
        withheld.join(","),
        withheld.join("= -e ")
    )))
}

/// Whether a job with a single rank should get the rank variables after all, since its scripts would take a missing one
/// for empty and go on. They do harm only with several GPUs, where the evidence must be stronger.
pub(super) fn expects_rank_variables(scripts: &Scripts, has_several_gpus: bool) -> bool {
    if !has_several_gpus && scripts.mention("init_process_group") {
        return true;
    }
    scripts.started().any(|script| RANK_VARIABLES.iter().any(|name| expects(script, name, has_several_gpus)))
}

fn expects(script: &Script, name: &str, has_several_gpus: bool) -> bool {
    let text = &script.text;
    match (script.is_shell, has_several_gpus) {
        (true, true) => variable_reads::expected_by_shell(&shell_parts::work(text)).contains(name),
        (true, false) => variable_reads::by_shell(text).contains(name) && !has_default(text, name),
        // `os.environ.get("RANK") == "0"`
        (false, true) => text.replace(['"', '\'', ' '], "").contains(&format!("({name})==")),
        (false, false) => variable_reads::by_python(text).contains(name),
    }
}

fn has_default(text: &str, name: &str) -> bool {
    [":-", "-", ":=", "="].iter().any(|operator| text.contains(&format!("${{{name}{operator}")))
}

/// Without those of imported modules, and those that a script may have set.
fn surely_read_by(body: &v1::Body, scripts: &Scripts) -> BTreeSet<String> {
    let mut read: BTreeSet<&str> = scripts.started().flat_map(Script::variables).collect();
    // `python3 -c TEXT`
    read.extend(body.argv.iter().flat_map(|word| variable_reads::by_python(word)));
    read.into_iter().map(str::to_owned).collect()
}

fn is_python(word: &str) -> bool {
    word.ends_with(".py") || word.rsplit('/').next().is_some_and(|name| name.starts_with("python"))
}

/// Whether the node, the image or Ares has the right value.
fn is_provided(name: &str, has_image: bool) -> bool {
    if name == python_path::VARIABLE {
        return has_image;
    }
    let lists: [&[&str]; 5] = [&OF_THE_SESSION, &NODE_VARIABLES, &SEARCH_PATHS, &RESERVED_VARIABLES, &RANK_VARIABLES];
    lists.iter().any(|list| list.contains(&name)) || name.starts_with("SLURM") || environment::is_activated(name)
}

fn is_fabric_setting(name: &str) -> bool {
    FABRIC_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        && !INSTALLATION_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

fn is_secret(name: &str, value: &str) -> bool {
    let name = name.to_uppercase();
    let is_url_with_login = value.split_once("://").is_some_and(|(_, rest)| rest.contains('@'));
    is_url_with_login
        || name.ends_with("TOKEN")
        || SECRET_PARTS.iter().any(|part| name.contains(part))
        || name.split('_').any(|word| SECRET_WORDS.contains(&word))
}

/// Whether the job's own command, a file that it sources or a profile may give the variable a value.
fn may_set_itself(body: &v1::Body, scripts: &Scripts, name: &str) -> bool {
    let assignment = format!("{name}=");
    if shell_script::plain(&body.argv).any(|word| word.starts_with(&assignment)) {
        return true;
    }
    scripts.shells().any(|shell| {
        let assigns = shell.text.contains(&assignment) && !variable_reads::by_shell(&shell.text).contains(name);
        assigns || variable_reads::sources_a_file(&shell.text) || is_login_shell(shell, &body.argv)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [(&str, &str); 9] = [
        ("sub/inner.py", "from . import settings"),
        ("sub/settings.py", "os.getenv('DATA'), os.getenv('HF_TOKEN')"),
        ("sub/go.sh", "cd \"$(dirname \"$0\")\"; python3 inner.py"),
        ("first.py", "if os.environ.get(\"RANK\") == '0': save()"),
        ("ddp.py", "dist.init_process_group()"),
        ("lr.py", "os.environ.get('LR', '1e-3')"),
        ("hub.py", "os.environ['HF_TOKEN']"),
        ("train.sh", "#!/bin/sh\necho ${LR:-1} $DATA"),
        ("outer.sh", "#!/bin/sh\n./train.sh"),
    ];

    fn job(line: &str) -> (v1::JobSpec, Scripts) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        for (name, text) in FILES {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let body = v1::Body { argv: shlex::split(line).unwrap(), ..Default::default() };
        let scripts = Scripts::read(&body, dir.path().to_owned());
        (v1::JobSpec { body: Some(body), ..Default::default() }, scripts)
    }

    /// The names that the job gets, or `None` if it is refused.
    fn added(mut spec: v1::JobSpec, scripts: &Scripts) -> Option<String> {
        let names = ["LR", "DATA", "UNREAD", "HF_TOKEN", "PYTHONPATH", "PATH", "RANK", "NCCL_ALGO", "NCCL_VERSION"];
        let mut own = BTreeMap::from(names.map(|name| (name.to_owned(), "1".to_owned())));
        own.insert("DB".to_owned(), "postgres://ann:hush@db/runs".to_owned());
        add(&mut spec, scripts, &own).ok()?;
        let names: BTreeSet<String> = spec.body.unwrap().env.into_keys().collect();
        Some(Vec::from_iter(names).join(" "))
    }

    #[test]
    fn a_job_gets_the_variables_that_it_reads_but_no_secret() {
        for (line, wanted) in [
            ("true", Some("NCCL_ALGO")),
            ("sh train.sh", Some("DATA LR NCCL_ALGO")),
            ("./outer.sh", Some("DATA LR NCCL_ALGO")),
            ("sh -c 'echo $DATA $PATH $RANK'", Some("DATA NCCL_ALGO")),
            ("python3 lr.py", Some("LR NCCL_ALGO PYTHONPATH")),
            ("sh -c 'cd . && python3 lr.py'", Some("LR NCCL_ALGO PYTHONPATH")),
            ("python3 -c 'os.getenv(\"LR\")'", Some("LR NCCL_ALGO PYTHONPATH")),
            ("python3 -m lr", Some("LR NCCL_ALGO PYTHONPATH")),
            ("python3 -m sub.inner", Some("DATA NCCL_ALGO PYTHONPATH")),
            ("bash sub/go.sh", Some("DATA NCCL_ALGO PYTHONPATH")),
            ("sh -c 'cd sub && python3 inner.py'", Some("DATA NCCL_ALGO PYTHONPATH")),
            ("sh -c 'python3 ${ROOT}/lr.py'", Some("LR NCCL_ALGO PYTHONPATH")),
            ("sh -c 'if debug; then LR=1; fi; x $LR $((DATA * 2))'", Some("DATA LR NCCL_ALGO")),
            ("python3 hub.py", None),
            ("sh -c 'psql $DB'", None),
            ("sh -c 'HF_TOKEN=$HF_TOKEN train'", None),
            ("sh -c 'HF_TOKEN=$(cat token) python3 hub.py'", Some("NCCL_ALGO PYTHONPATH")),
            ("bash -c 'source secrets.env; echo $HF_TOKEN $LR'", Some("LR NCCL_ALGO")),
            ("bash -lc 'echo $HF_TOKEN'", Some("NCCL_ALGO")),
        ] {
            let (spec, scripts) = job(line);
            assert_eq!(added(spec, &scripts).as_deref(), wanted, "{line}");
        }
    }

    #[test]
    fn a_partner_cluster_gets_nothing_unasked_and_an_image_keeps_its_modules() {
        for (line, wanted) in [("true", Some("")), ("sh train.sh", None)] {
            let (spec, scripts) = job(line);
            let spec = v1::JobSpec { abroad: Some(v1::Abroad::default()), ..spec };
            assert_eq!(added(spec, &scripts).as_deref(), wanted, "{line}");
        }
        let (spec, scripts) = job("python3 lr.py");
        assert_eq!(added(v1::JobSpec { image: "debian".into(), ..spec }, &scripts).as_deref(), Some("LR NCCL_ALGO"));
    }

    #[test]
    fn a_single_rank_gets_the_rank_variables_if_its_scripts_would_miss_them() {
        for (line, with_one_gpu, with_several) in [
            ("sh -c '[ $RANK = 0 ] && save'", true, true),
            ("sh -c 'train --batch $((64 / WORLD_SIZE))'", true, true),
            ("python3 first.py", true, true),
            ("python3 ddp.py", true, false),
            ("sh -c 'echo $LOCAL_RANK'", true, false),
            ("sh -c 'if [ -n \"$RANK\" ]; then x $RANK; fi'", true, false),
            ("sh -c 'x ${LOCAL_RANK-unset}'", false, false),
            ("python3 lr.py", false, false),
        ] {
            let (_, scripts) = job(line);
            assert_eq!(expects_rank_variables(&scripts, false), with_one_gpu, "{line}");
            assert_eq!(expects_rank_variables(&scripts, true), with_several, "{line}");
        }
    }

    #[test]
    fn a_secret_is_known_by_any_word_of_its_name() {
        let secrets = "HF_TOKEN_WRITE OPENAI_API_KEY_2 API_KEYS MYSQL_PWD PGPASSWORD SLACK_WEBHOOK_URL GCP_CREDENTIALS";
        assert!(secrets.split(' ').all(|name| is_secret(name, "x")));
        assert!(!"MAX_TOKENS DATA_PATH NUM_PASSES TOKENIZER AUTHOR".split(' ').any(|name| is_secret(name, "x")));
    }
}
