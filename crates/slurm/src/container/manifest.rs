//! A pulled image in skopeo's `dir:` format: a manifest, and a file for each blob.

use std::io;
use std::path::Path;

use serde::Deserialize;

use super::image_config;

pub const FILE: &str = "manifest.json";

#[derive(Deserialize)]
pub struct Manifest {
    pub config: Blob,
    pub layers: Vec<Blob>,
}

#[derive(Deserialize)]
pub struct Blob {
    digest: String,
}

impl Manifest {
    pub fn read(dir: &Path) -> io::Result<Self> {
        Ok(serde_json::from_str(&image_config::read(dir.join(FILE))?)?)
    }

    /// The names of all the image's files. A layer may be repeated.
    pub fn files(&self) -> impl Iterator<Item = &str> {
        self.layers.iter().chain([&self.config]).map(Blob::file).chain([FILE])
    }
}

impl Blob {
    pub fn file(&self) -> &str {
        self.digest.rsplit([':', '/']).next().unwrap_or_default()
    }
}
