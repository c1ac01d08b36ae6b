//! `ares people`: who may do what in a secure cluster.

use std::process::ExitCode;

use proto::v1;
use serde_json::json;

use super::offboard;
use crate::connect::calls::read_mode;
use crate::connect::{client, runtime, unknown_users};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::output::humanize::counted;
use crate::output::{self, Format, Row};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The roles are none, viewer, user, operator and admin; each includes the
permissions of those before it. The default subcommand is `list`.

EXAMPLES:
  ares people set ann operator
  ares people remove bob              # offboard a user
  ares people set --newcomers viewer  # set the default role")]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// List assigned roles, the default role and your own identity
    List,
    /// Assign a role to a user
    Set {
        /// Username or, with --newcomers, the role
        #[arg(value_name = "NAME")]
        name: String,
        /// Role to assign: none, viewer, user, operator or admin
        #[arg(value_name = "ROLE", required_unless_present = "newcomers")]
        role: Option<String>,
        /// Set the default role, for users who have not been assigned one
        #[arg(long, conflicts_with = "role")]
        newcomers: bool,
    },
    /// Offboard a user: set the role to none, revoke their tokens, and end their services, shells and jobs
    Remove {
        /// Username
        #[arg(value_name = "NAME")]
        name: String,
    },
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        None | Some(Verb::List) => list(&global),
        Some(Verb::Remove { name }) => offboard::remove(&global, &name),
        Some(Verb::Set { name, role: Some(role), .. }) => set(&global, name, role),
        Some(Verb::Set { name: role, role: None, .. }) => set(&global, String::new(), role),
    }
}

fn set(global: &Global, name: String, role: String) -> Outcome {
    let whose = if name.is_empty() { "newcomers".to_owned() } else { name.clone() };
    let named = Some(name.clone()).filter(|name| !name.is_empty()).into_iter().collect();
    let loses_access = !name.is_empty() && role == offboard::NO_ROLE;
    let request = v1::SetPersonRequest { request_id: proto::request_id(), name, role: role.clone() };
    let client = client(global)?;
    runtime()?.block_on(client.set_person(request))?;
    eprintln!("The role of {whose} is {role}.");
    if loses_access && let Ok(jobs @ [_, ..]) = runtime()?.block_on(offboard::active_jobs(&client, &whose)).as_deref() {
        let jobs = counted(jobs.len() as u32, "active job");
        eprintln!(
            "{whose} still has {jobs}. To cancel all jobs and revoke all tokens, run ares people remove {whose}."
        );
    }
    if let Some(remark) = unknown_users::remark(&client, named) {
        eprintln!("{remark}");
    }
    match global.output {
        Format::Json | Format::Jsonl => output::json(&json!({ "name": whose, "role": role })),
        Format::Name => output::data_line(&whose),
        Format::Table => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn list(global: &Global) -> Outcome {
    let client = client(global)?;
    let reply = runtime()?.block_on(client.list_people(v1::ListPeopleRequest { read: read_mode(false) }))?;
    let you =
        reply.you.ok_or_else(|| Failure::new(crate::exit::FAILURE, "the replica did not report your identity"))?;
    let rows = reply.people.iter().map(|person| Row {
        name: person.name.clone(),
        cells: vec![person.name.clone(), person.role.clone()],
        json: json!({ "name": person.name, "role": person.role }),
    });
    output::rows(global.output, &["NAME", "ROLE"], rows.collect());
    if global.output == Format::Table {
        eprintln!("The default role is {}. You are {}, with the role {}.", reply.newcomers, you.name, you.role);
        if reply.people.iter().any(|person| person.name == you.name && person.role != you.role) {
            eprintln!("Your current credential limits your role. Run ares login to use your full role.");
        }
    }
    Ok(ExitCode::SUCCESS)
}
