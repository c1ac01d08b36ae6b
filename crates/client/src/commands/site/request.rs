//! Turns the objects of a site file into the requests of their commands.

use std::collections::BTreeMap;

use api_model::request::defaults::RETRIES;
use clap::FromArgMatches;
use proto::{Message, v1};
use vocabulary::Cause;
use vocabulary::site::{DEFAULTS, LICENSES, PARTITIONS, POLICY, PRIORITIES, RULES, TENANTS};

use super::file::{self, Object};
use crate::commands::policies::{partition, policy, priority, tenant};
use crate::exit::{Failure, in_one_line};
use crate::job;
use crate::job_sources::directives::{ADDED, Directive};
use crate::settings::Start;

/// Like the cluster, names an invalid object in the failure's cause.
pub(super) fn build(objects: &[Object]) -> Result<v1::Site, Failure> {
    let mut site = v1::Site::default();
    for object in objects {
        add(&mut site, object).map_err(|failure| {
            let cause = Cause::InvalidSiteObject { section: object.section.to_owned(), name: object.name.clone() };
            Failure { cause: Some(Box::new(cause)), ..failure }
        })?;
    }
    Ok(site)
}

fn add(site: &mut v1::Site, object: &Object) -> Result<(), Failure> {
    match object.section {
        POLICY if object.settings.is_empty() => site.policy = Some(Default::default()),
        POLICY => site.policy = Some(policy::request(arguments(object)?)?),
        DEFAULTS => site.job_defaults = Some(job_defaults(&object.settings)?),
        TENANTS => site.tenants.push(tenant::request(arguments(object)?, false)?),
        PRIORITIES => site.priorities.push(priority::request(arguments(object)?, &[]).0),
        PARTITIONS => site.partitions.push(partition::request(arguments(object)?)?.0),
        RULES if object.name.is_empty() => site.rules = Some(Default::default()),
        RULES => site.rules.get_or_insert_default().rules.push(super::rules::request(object)?),
        LICENSES => {
            let count = object.value.parse().map_err(|_| Failure::usage("the count must be a positive integer"))?;
            site.licenses.insert(object.name.clone(), count);
        }
        _ => drop(site.roles.insert(object.name.clone(), object.value.clone())),
    }
    Ok(())
}

fn arguments<T: FromArgMatches>(object: &Object) -> Result<T, Failure> {
    let flags = object.settings.iter().flat_map(|setting| &setting.words).map(String::as_str);
    let name = ["--", object.name.as_str()].into_iter().filter(|_| object.section != POLICY);
    let matches = file::command(object.section).try_get_matches_from(flags.chain(name));
    matches.and_then(|matches| T::from_arg_matches(&matches)).map_err(|error| Failure::usage(in_one_line(&error)))
}

fn job_defaults(settings: &[Directive]) -> Result<v1::JobDefaults, Failure> {
    // Sorted, so that reordering the file changes nothing.
    let mut sorted: BTreeMap<(&str, String), Vec<String>> = BTreeMap::new();
    for setting in settings {
        let option = setting.option.as_str();
        for value in setting.values() {
            let flag = format!("--{option}={value}");
            // A bare name or a relative path would be resolved in the operator's shell.
            if ADDED.contains(&option) {
                let pair = value.split_once('=');
                let (name, _) = pair.ok_or_else(|| Failure::usage(format!("{option} {value:?} is not NAME=VALUE")))?;
                sorted.insert((option, name.to_owned()), vec![flag]);
            } else if option == "mount" && !value.starts_with('/') {
                return Err(Failure::usage(format!("mount {value:?} is not an absolute path")));
            } else {
                sorted.entry((option, String::new())).or_default().push(flag);
            }
        }
    }
    let flags: Vec<String> = sorted.into_values().flatten().collect();
    let words = flags.iter().map(String::as_str).chain(["--export=none", "--", "true"]);
    let job = job::parse(words).map_err(|error| Failure::usage(in_one_line(&error)))?;
    job.reject_simulated_gpus()?;
    Ok(v1::JobDefaults { spec: job.spec(RETRIES, Some(Start::Fresh))?.encode_to_vec().into(), flags })
}
