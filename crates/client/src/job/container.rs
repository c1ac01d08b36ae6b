//! The options of the container that a job runs in.

use api_model::request::{JobRequest, Mount};

use crate::exit::Failure;

/// The image's name without the scheme that other tools put before it; empty for none.
pub(super) fn image(request: &JobRequest) -> &str {
    request.image.strip_prefix("docker://").unwrap_or(&request.image)
}

pub(super) fn resolve(request: &mut JobRequest) -> Result<(), Failure> {
    request.image = image(request).to_owned();
    request.mount.iter_mut().try_for_each(|mount| mount.parse(parse_mount))
}

/// `/data`, `/data:ro`, `data:/d`, `/data:/d:ro`. A relative source is one from here.
pub fn parse_mount(text: &str) -> Result<Mount, Failure> {
    let (places, read_only) = match text.rsplit_once(':') {
        Some((places, "ro")) => (places, true),
        Some((places, "rw")) => (places, false),
        _ => (text, false),
    };
    let (source, target) = places.split_once(':').unwrap_or((places, ""));
    let wrong = || Failure::usage(format!("--mount {text:?} is not SRC[:DST[:ro]]"));
    if source.is_empty() || target.contains(':') {
        return Err(wrong());
    }
    let source = std::path::absolute(source)?;
    let source = source.to_str().ok_or_else(wrong)?.to_owned();
    let target = if target.is_empty() { source.clone() } else { target.to_owned() };
    Ok(Mount { source, target, read_only })
}

#[cfg(test)]
mod tests {
    use api_model::request::format_mount;

    use super::*;

    #[test]
    fn a_mount_round_trips_through_text() {
        for text in ["/data", "/data:ro", "/data:/d", "/data:/d:ro"] {
            assert_eq!(
                parse_mount(text).map(|mount| format_mount(&mount.into())).map_err(|failure| failure.message),
                Ok(text.to_owned())
            );
        }
        let here = std::env::current_dir().unwrap();
        let relative = parse_mount("data:/d").unwrap_or_else(|_| panic!("it is one"));
        assert_eq!((relative.source, relative.read_only), (here.join("data").display().to_string(), false));
        for wrong in ["", ":/d", "/a:/b:/c", "/a:/b:x"] {
            assert!(parse_mount(wrong).is_err(), "{wrong}");
        }
    }
}
