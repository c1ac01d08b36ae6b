//! The dashboard's embedded static files.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;

use axum::body::Body;
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderValue, Response, StatusCode};

use crate::{response, theme};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Asset {
    Style,
    Script,
    Icon,
}

const ALL: [Asset; 3] = [Asset::Style, Asset::Script, Asset::Icon];

/// Part of each asset's URL, so that browsers can cache it.
static VERSION: LazyLock<u64> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    ALL.map(Asset::parts).hash(&mut hasher);
    hasher.finish()
});

impl Asset {
    pub(super) fn named(name: &str) -> Option<Self> {
        ALL.into_iter().find(|asset| asset.name_and_kind().0 == name)
    }

    fn name_and_kind(self) -> (&'static str, &'static str) {
        match self {
            Asset::Style => ("page.css", "text/css; charset=utf-8"),
            Asset::Script => ("page.js", "text/javascript; charset=utf-8"),
            Asset::Icon => ("icon.svg", "image/svg+xml"),
        }
    }

    fn parts(self) -> &'static [&'static str] {
        match self {
            Asset::Style => &[theme::STYLE, include_str!("assets/page.css")],
            Asset::Script => &[include_str!("assets/page.js")],
            Asset::Icon => &[include_str!("assets/icon.svg")],
        }
    }

    pub(super) fn address(self) -> String {
        format!("/assets/{}?{:x}", self.name_and_kind().0, *VERSION)
    }

    pub(super) fn answer(self) -> Response<Body> {
        let mut answer = response::text(StatusCode::OK, self.name_and_kind().1, self.parts().concat());
        answer.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("max-age=86400"));
        answer
    }
}
