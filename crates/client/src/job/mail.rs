//! `--mail-type` and `--mail-user`.

use proto::v1;

/// The types that a cluster sends mail for.
const SENT: [&str; 4] = ["BEGIN", "END", "FAIL", "TIME_LIMIT"];
/// Further types of Slurm, which scripts may name.
const UNSENT: [&str; 7] =
    ["REQUEUE", "INVALID_DEPEND", "STAGE_OUT", "TIME_LIMIT_90", "TIME_LIMIT_80", "TIME_LIMIT_50", "ARRAY_TASKS"];

#[derive(Clone, Debug, Default, clap::Args)]
pub struct MailArgs {
    /// Send mail at BEGIN, END, FAIL or TIME_LIMIT, with commas; or ALL, or NONE. An array has one for all its tasks
    #[arg(long, value_delimiter = ',', value_name = "TYPE", value_parser = mail_type)]
    mail_type: Vec<String>,
    /// Where that mail goes; several addresses with commas [default: your user name]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "ADDRESS")]
    mail_user: String,
}

fn mail_type(text: &str) -> Result<String, &'static str> {
    let name = text.trim().to_ascii_uppercase();
    let is_known = SENT.iter().chain(&UNSENT).chain(&["ALL", "NONE"]).any(|known| *known == name);
    if is_known { Ok(name) } else { Err("it is BEGIN, END, FAIL, TIME_LIMIT, ALL or NONE") }
}

impl MailArgs {
    fn has(&self, name: &str) -> bool {
        self.mail_type.iter().any(|given| given == name)
    }

    /// Adds the mail to what comes with the job, if it asks for any.
    pub fn attach(&self, attached: &mut Option<v1::Attached>) {
        let is_wanted = |name: &&str| !self.has("NONE") && (self.has(name) || self.has("ALL") && *name != "TIME_LIMIT");
        let types: Vec<String> = SENT.into_iter().filter(is_wanted).map(str::to_owned).collect();
        if !types.is_empty() {
            let attached = attached.get_or_insert_default();
            attached.mail_types = types;
            attached.mail_user = self.mail_user.split(',').map(str::trim).collect::<Vec<_>>().join(",");
        }
    }

    /// Tells of the types that were named in vain.
    pub fn unsent(&self) -> Option<String> {
        let named: Vec<&str> = UNSENT.into_iter().filter(|name| self.has(name)).collect();
        (!named.is_empty())
            .then(|| format!("--mail-type {} has no effect: mail is sent for {}.", named.join(","), SENT.join(", ")))
    }
}

/// The warning for an accepted job that asks for mail in a cluster that sends none.
pub fn no_program(reply: &v1::SubmitJobReply, spec: &v1::JobSpec) -> Option<&'static str> {
    let attached = spec.body.as_ref()?.attached.as_ref()?;
    (!attached.mail_types.is_empty() && !reply.sends_mail).then_some(
        "No mail will be sent: the cluster has no mail program. An operator sets one with ares server --mail-program.",
    )
}
