//! The flags and the exported keys of tenants and the policy, from the tables of their settings.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use api_model::settings::{Settings, Syntax, UNLIMITED_MIB};
use api_model::view::{or_never, spelled};
use clap::{ArgMatches, Command};
use serde_json::{Map, Value, json};

use crate::exit::Failure;
use crate::values::{
    duration_ms, duration_or_none_ms, lease_ms, listed, share_ppm, size_mib, spelled_mib, stall_timeout_ms,
    time_limit_ms, with_unit_ms,
};

const HOUR_MS: u64 = 3_600_000;
const WHOLE_PPM: u64 = 1_000_000;

/// A flag for each setting of the request `R`.
#[derive(Debug)]
pub(crate) struct SettingArgs<R> {
    /// The given values, by key.
    texts: BTreeMap<&'static str, String>,
    request: PhantomData<R>,
}

impl<R: Settings> clap::Args for SettingArgs<R> {
    fn augment_args(command: Command) -> Command {
        command.args(R::table().iter().map(|setting| setting.arg()))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<R: Settings> clap::FromArgMatches for SettingArgs<R> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut args = Self { texts: BTreeMap::new(), request: PhantomData };
        args.update_from_arg_matches(matches)?;
        Ok(args)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for setting in R::table() {
            if let Some(text) = matches.get_raw(setting.key()).and_then(|mut values| values.next()) {
                self.texts.insert(setting.key(), text.to_string_lossy().into_owned());
            }
        }
        Ok(())
    }
}

impl<R: Settings> SettingArgs<R> {
    /// The request with the given settings, and nothing else.
    pub(super) fn to_request(&self) -> Result<R, Failure> {
        let mut request = R::default();
        for setting in R::table() {
            let Some(text) = self.texts.get(setting.key()) else { continue };
            let value = parse(setting.syntax, setting.flag, text)?;
            setting
                .set(&mut request, value)
                .map_err(|what| Failure::usage(format!("{} {text}: {what}", setting.flag)))?;
        }
        Ok(request)
    }
}

/// The request's settings as a table of the site file.
pub(crate) fn export<R: Settings>(request: &R) -> Value {
    let mut table = Map::new();
    for setting in R::table() {
        if let Some(value) = setting.get(request).and_then(|value| format(setting.syntax, value)) {
            table.insert(setting.key().to_owned(), value);
        }
    }
    table.into()
}

/// The value as HTTP has it.
fn parse(syntax: Syntax, flag: &str, text: &str) -> Result<Value, Failure> {
    use Syntax::*;
    Ok(match (syntax, text) {
        (Url | Fraction | CountLimit | SizeLimit | Budget, "none") | (Priority, "none" | "any") => Value::Null,
        (OptionalTime, "none" | "0") | (TimeOrNever, "none" | "never") => json!(0),
        (Counts, "none") => json!({}),
        (Word | Name | Url, _) => json!(text),
        (Names, _) => json!(listed(text)),
        (Counts, _) => json!(counts(flag, text)?),
        (Switch, _) => json!(text == "true"),
        (Number | CountLimit, _) => json!(number(flag, text)?),
        (Percent, _) => json!(share_ppm(flag, text)?),
        (Fraction, _) => json!(fraction_ppm(flag, text)?),
        (Priority, _) => json!(priority(flag, text)?),
        (SizeLimit, _) if text.trim_end_matches(char::is_alphabetic) == "0" => json!(0),
        (SizeLimit, _) => json!(size_mib(flag, text)?),
        (Budget, _) => json!(budget_gpu_ms(flag, text)?),
        (TimeLimit, _) => json!(time_limit_ms(flag, text)?),
        (Time | TimeOrNever, _) => json!(duration_ms(flag, text)?),
        (OptionalTime | TimeWithUnit, _) => json!(with_unit_ms(flag, text)?),
        (TimeOrZero, _) => json!(duration_or_none_ms(flag, text)?),
        (Lease, _) => json!(lease_ms(flag, text)?),
        (StallTimeout, _) => json!(stall_timeout_ms(if text == "none" { "off" } else { text })?),
    })
}

/// The reverse of `parse`; `None` for a value that the file omits.
fn format(syntax: Syntax, value: Value) -> Option<Value> {
    use Syntax::*;
    Some(match (syntax, value.as_u64()) {
        (Name | Url, _) if value == "" => return None,
        (OptionalTime | StallTimeout, Some(0)) => return None,
        (Priority, _) if value.is_null() => json!("any"),
        (CountLimit | SizeLimit | Budget, None) | (SizeLimit, Some(UNLIMITED_MIB)) | (TimeLimit, Some(0)) => {
            json!("none")
        }
        (SizeLimit, Some(mib)) => json!(spelled_mib(mib)),
        (Budget, Some(ms)) => quotient(ms, HOUR_MS),
        (Fraction, Some(ppm)) => quotient(ppm, WHOLE_PPM),
        (Percent, Some(ppm)) => json!(format!("{}%", ppm as f64 / 10_000.0)),
        (TimeOrNever, Some(ms)) => json!(or_never(ms)),
        (TimeLimit | OptionalTime | Time | TimeWithUnit | TimeOrZero | Lease | StallTimeout, Some(ms)) => {
            json!(spelled(ms))
        }
        _ => value,
    })
}

/// An integer if it is one.
fn quotient(amount: u64, unit: u64) -> Value {
    if amount.is_multiple_of(unit) { json!(amount / unit) } else { json!(amount as f64 / unit as f64) }
}

fn number(flag: &str, text: &str) -> Result<u64, Failure> {
    text.parse().map_err(|_| Failure::usage(format!("{flag} {text:?} is not a number")).advise("use a number, or none"))
}

fn priority(flag: &str, text: &str) -> Result<i32, Failure> {
    let invalid =
        || Failure::usage(format!("{flag} {text:?} is not a valid priority")).advise("use an integer, or none");
    text.parse().map_err(|_| invalid())
}

fn fraction_ppm(flag: &str, text: &str) -> Result<u64, Failure> {
    match text.parse::<f64>() {
        Ok(fraction) if (0.0..=1.0).contains(&fraction) => Ok((fraction * WHOLE_PPM as f64).round() as u64),
        _ => Err(Failure::usage(format!("{flag} {text:?} is not a fraction from 0 to 1")).advise("for example, 0.5")),
    }
}

/// `5000`, `0.5`, `5000h`.
fn budget_gpu_ms(flag: &str, text: &str) -> Result<u64, Failure> {
    match text.strip_suffix('h').unwrap_or(text).parse::<f64>() {
        Ok(hours) if hours.is_finite() && hours >= 0.0 => Ok((hours * HOUR_MS as f64).round() as u64),
        _ => Err(Failure::usage(format!("invalid {flag} {text:?}"))
            .advise("use a number of GPU hours, such as 5000, or none")),
    }
}

/// `h100:8,a100:4`.
fn counts(flag: &str, text: &str) -> Result<BTreeMap<String, u32>, Failure> {
    let mut counts = BTreeMap::new();
    for pair in text.split(',').filter(|pair| !pair.is_empty()) {
        let (slug, count) = pair.split_once(':').unwrap_or_default();
        match count.parse() {
            Ok(count) if !slug.is_empty() => counts.insert(slug.to_owned(), count),
            _ => {
                let failure = Failure::usage(format!("{flag} {pair:?} is not TYPE:COUNT"));
                return Err(failure.advise("for example, h100:8,a100:4"));
            }
        };
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};
    use proto::v1::{SetPolicyRequest, SetTenantRequest};

    use super::*;

    fn request<R: Settings>(line: &str) -> Result<R, String> {
        let command = SettingArgs::<R>::augment_args(Command::new("set").no_binary_name(true));
        let matches = command.try_get_matches_from(line.split(' ')).unwrap();
        SettingArgs::<R>::from_arg_matches(&matches).unwrap().to_request().map_err(|failure| failure.message)
    }

    #[test]
    fn gpu_counts_by_type_are_parsed() {
        let read = |text| parse(Syntax::Counts, "--guarantee", text).ok();
        assert_eq!(read("h100:8,a100:4"), Some(json!({ "a100": 4, "h100": 8 })));
        assert_eq!(read(""), Some(json!({})));
        assert_eq!(["h100", "h100:", ":4", "h100:x"].map(read), [None, None, None, None]);
    }

    #[test]
    fn policy_durations_that_allow_zero_accept_it_in_any_unit() {
        for none in ["0", "0s", "0m"] {
            let set: SetPolicyRequest = request(&format!("--min-run {none} --turn-gpu-time {none}")).unwrap();
            assert_eq!((set.min_run_ms, set.turn_gpu_ms), (Some(0), Some(0)), "{none}");
        }
        assert!(request::<SetPolicyRequest>("--claim 0s").is_err());
    }

    #[test]
    fn none_lifts_every_limit_and_zero_never_does() {
        fn check<R: Settings + PartialEq>(keys: &str) {
            for key in keys.split_whitespace() {
                let lifted = request::<R>(&format!("--{key} none")).expect(key);
                assert!(lifted != R::default(), "{key}");
                assert!(request::<R>(&format!("--{key} 0")).ok() != Some(lifted), "{key}");
            }
        }
        check::<SetTenantRequest>(
            "limit-types limit-gpus limit-cores limit-mem limit-gpus-per-user limit-jobs-per-user budget max-limit
             max-pending max-pending-per-user",
        );
        check::<SetPolicyRequest>(
            "preemptions preempt-grace max-priority upload-size upload-files upload-quota checkpoint-size
             checkpoint-quota cpu-job-share",
        );
    }

    #[test]
    fn only_a_pending_limit_of_zero_uses_the_field_that_the_previous_release_lacks() {
        for (text, fields) in [("none", (Some(0), None)), ("7", (Some(7), None)), ("0", (Some(0), Some(true)))] {
            let set: SetTenantRequest =
                request(&format!("--max-pending {text} --max-pending-per-user {text}")).unwrap();
            assert_eq!((set.max_pending, set.forbids_pending), fields);
            assert_eq!((set.max_pending_per_user, set.forbids_pending_per_user), fields);
            assert_eq!(export(&set)["max-pending-per-user"].to_string().trim_matches('"'), text);
        }
    }
}
