//! Samples of uploads.

use super::Golden;
use crate::command::SetPolicy;
use crate::record::nodes::selector::Selector;
use crate::record::{Body, Meta, StoredUpload, Upload, UploadLimits};

pub(super) fn records(golden: &mut Golden) {
    let (digest, limits) = ("ab".repeat(32), UploadLimits::default());
    let upload = Upload { digest: digest.clone(), directory: "src".into(), git_commit: "c0ffee".into(), limits };
    golden.record("body.upload", &Body { upload: Some(upload.into()), ..Body::default() });
    golden.record("upload", &StoredUpload { serial: 300, digest, size: 70_000, is_durable: true, jobs: 2, used_ms: 7 });
    golden.record("selector.uploads", &Selector { uploads: true, ..Selector::default() });
    golden.record("set_policy.uploads", &SetPolicy { uploads: Some(limits), ..SetPolicy::default() });
    let mut meta = Meta { next_upload: 301, ..Meta::default() };
    meta.settings.planning.uploads.max_mib = 300;
    golden.record("meta.uploads", &meta);
}
