//! Validates a job's attachments.

use crate::record::{Array, Attachments};
use crate::text::clip;

impl Attachments {
    /// Why the attachments are invalid for a job with these tasks, if they are.
    pub(crate) fn validation_error(&self, array: Option<&Array>) -> Option<String> {
        let texts = [&self.script, &self.items, &self.stdout, &self.stderr, &self.known_as];
        if texts.iter().any(|text| text.contains('\0')) {
            return Some("attached has a NUL byte, no process can take one".into());
        }
        for (field, path) in [("stdout", &self.stdout), ("stderr", &self.stderr)] {
            if !path.is_empty() && !path.starts_with('/') {
                return Some(format!("attached.{field} is {:?}, must be an absolute path", clip(path)));
            }
        }
        if let Some(what) = crate::jobs::mail::address_error(&self.mail.to).filter(|_| !self.mail.to.is_empty()) {
            return Some(format!("attached.mail_user {what}"));
        }
        if self.items.is_empty() {
            return None;
        }
        let Some(last) = array.and_then(|array| array.ranges.iter().map(|(_, last)| *last).max()) else {
            return Some("attached.items is for the tasks of an array, and the job is none".into());
        };
        let count = self.items.split('\n').count();
        let has_item = usize::try_from(last).is_ok_and(|last| last < count);
        (!has_item).then(|| format!("attached.items has {count} lines, index {last} of the array has none"))
    }
}
