//! Converts the data attached to a job's command between protobuf and domain types.

use proto::v1;
use statemachine::record::{Attachments, Body, Job, Mail, MailType};
use statemachine::{JobId, State};

use crate::api::requests::FieldErrors;

pub(crate) fn from_proto(attached: Option<v1::Attached>, fields: &mut FieldErrors) -> Option<Box<Attachments>> {
    let v1::Attached {
        script,
        items,
        json_items,
        stdout,
        stderr,
        appends,
        known_as,
        once,
        slurm,
        mail_types,
        mail_user,
    } = attached?;
    let mut mail = Mail::default();
    for name in &mail_types {
        match MailType::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(name)) {
            Some(known) => mail.types.extend([known]),
            None => fields.refuse("attached.mail_types", format!("{name:?}; BEGIN, END, FAIL or TIME_LIMIT")),
        }
    }
    // As in Slurm, an address without mail types has no effect.
    if !mail.types.is_empty() {
        mail.to = mail_user;
    }
    let attached = Attachments { script, items, json_items, stdout, stderr, appends, known_as, once, slurm, mail };
    (attached != Attachments::default()).then(|| Box::new(attached))
}

pub(crate) fn to_proto(attached: &Attachments) -> v1::Attached {
    let Attachments { script, items, json_items, stdout, stderr, appends, known_as, once, slurm, mail } =
        attached.clone();
    let (mail_types, mail_user) = (mail.types.iter().map(|wanted| wanted.name().to_owned()).collect(), mail.to);
    v1::Attached { script, items, json_items, stdout, stderr, appends, known_as, once, slurm, mail_types, mail_user }
}

/// The attachments that a job's nodes need. An array task gets only its own item.
pub(crate) fn of_job(job: &Job, body: &Body) -> Option<v1::Attached> {
    let attached = body.attached.as_ref()?;
    let from_home = job.origin().and_then(|origin| origin.task.as_ref()).map(|(_, _, item)| item.as_str());
    let item =
        job.element().and_then(|element| attached.item(element.index)).or(from_home).unwrap_or_default().to_owned();
    // The other items are not copied: they may be many.
    let Attachments { script, items: _, json_items, stdout, stderr, appends, known_as, once, slurm, mail: _ } =
        &**attached;
    Some(v1::Attached {
        script: script.clone(),
        items: item,
        json_items: *json_items,
        stdout: stdout.clone(),
        stderr: stderr.clone(),
        appends: *appends,
        known_as: known_as.clone(),
        once: *once,
        slurm: *slurm,
        mail_types: Vec::new(),
        mail_user: String::new(),
    })
}

/// The name that a job's processes find in their environment.
pub fn name_inside(state: &State, id: JobId, job: &Job) -> String {
    let attached = state.body(id).and_then(|body| body.attached.as_ref());
    let known_as = attached.map(|attached| attached.known_as.clone()).filter(|name| !name.is_empty());
    known_as.unwrap_or_else(|| job.spec.name.to_string())
}

/// Leaves out the texts that would make a list of jobs long.
pub(super) fn shorten(job: &mut v1::Job) {
    let body = job.spec.as_mut().and_then(|spec| spec.body.as_mut());
    if let Some(attached) = body.and_then(|body| body.attached.as_mut()) {
        (attached.script, attached.items) = Default::default();
    }
}
