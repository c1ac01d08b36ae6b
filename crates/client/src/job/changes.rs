//! The flags that `ares update` shares with `ares submit`. Both their definitions and their parsing are those of a
//! submission.

use api_model::request::update::{Field, OPTIONS, UpdateOption};
use api_model::request::{JobRequest, defaults};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use proto::{Client, v1};

use super::JobArgs;
use crate::connect::calls::ahead_ms;
use crate::exit::{Failure, in_one_line};
use crate::requirements::WAITING;

/// Options with their values as typed. An empty value stands for the default, and a switch has `true` or `false`.
#[derive(Clone, Debug, Default)]
pub struct NewOptions(pub Vec<(&'static UpdateOption, String)>);

fn submit_flags() -> Command {
    JobRequest::augment_args(Command::new("job"))
}

fn submit_flag<'a>(flags: &'a Command, option: &UpdateOption) -> &'a Arg {
    flags.get_arguments().find(|flag| flag.get_id() == option.name).expect("a field of JobRequest")
}

impl NewOptions {
    /// The option's last value, if it is given.
    pub fn value(&self, field: Field) -> Option<&str> {
        self.0.iter().rfind(|(option, _)| option.field == field).map(|(_, value)| value.as_str())
    }

    /// Parses the values, and puts them into the request.
    pub async fn add_to(&self, client: &Client, request: &mut v1::UpdateJobRequest) -> Result<(), Failure> {
        if self.0.is_empty() {
            return Ok(());
        }
        let options: Vec<&UpdateOption> = self.0.iter().map(|(option, _)| *option).collect();
        add_options(client, self.parse()?, &options, request).await
    }

    fn parse(&self) -> Result<JobArgs, Failure> {
        let flags = submit_flags();
        let mut words = Vec::new();
        // An unset shell variable must not shrink the job to one node.
        for (option, value) in self.0.iter().filter(|(option, value)| !value.is_empty() || option.field == Field::Nodes)
        {
            let flag = submit_flag(&flags, option);
            let name = flag.get_long().unwrap_or_default();
            if flag.get_action().takes_values() {
                words.push(format!("--{name}={value}"));
            } else if value == "true" {
                words.push(format!("--{name}"));
            }
        }
        super::parse(words.iter().map(String::as_str)).map_err(|error| Failure::usage(in_one_line(&error)))
    }
}

/// Asks for the values that `job` has for these options.
pub async fn add_options(
    client: &Client,
    mut job: JobArgs,
    options: &[&UpdateOption],
    request: &mut v1::UpdateJobRequest,
) -> Result<(), Failure> {
    job.request.command = vec!["true".to_owned()];
    job.request.export = Some("none".to_owned());
    // A submission drops an address that comes without a type. The request does not name this one.
    if options.iter().all(|option| option.field != Field::MailType) {
        job.request.mail_type = vec!["END".to_owned()];
    }
    job.mail_warning().iter().for_each(|warning| eprintln!("{warning}"));
    let mut spec = job.spec(defaults::RETRIES, None)?;
    let attached = spec.body.and_then(|body| body.attached);
    spec.body = Some(v1::Body { attached, ..Default::default() });
    spec.begin_unix_ms += ahead_ms(client, job.request.begin.text()).await?;
    spec.deadline_unix_ms += ahead_ms(client, job.request.deadline.text()).await?;
    request.options = Some(Box::new(spec));
    request.option_names = options.iter().map(|option| option.name.to_owned()).collect();
    Ok(())
}

impl FromArgMatches for NewOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let values = |option: &'static UpdateOption| {
            let given = matches.get_many::<String>(option.flag).into_iter().flatten();
            given.map(move |value| (option, value.clone()))
        };
        Ok(Self(OPTIONS.iter().flat_map(values).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for NewOptions {
    fn augment_args(command: Command) -> Command {
        let flags = submit_flags();
        command.args(OPTIONS.iter().map(|option| {
            let own = submit_flag(&flags, option);
            let flag = Arg::new(option.flag).long(&option.flag[2..]).help_heading(WAITING).action(ArgAction::Append);
            let flag = flag.short(own.get_short()).help(own.get_help().cloned().unwrap_or_default());
            if own.get_action().takes_values() {
                return flag.value_names(own.get_value_names().unwrap_or_default().to_vec());
            }
            let switch = flag.num_args(0..=1).require_equals(true).default_missing_value("true");
            switch.value_name("true|false").value_parser(["true", "false"]).hide_possible_values(true)
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}
