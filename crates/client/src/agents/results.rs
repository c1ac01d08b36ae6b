//! Merges the file lists of an attempt's nodes, and chooses the node to read each file from.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use api_model::view::Clock;
use proto::{Client, v1};

use super::files::{open, refused};
use super::source::{OutputSelector, Source, ranks, source};
use crate::connect::follow::Follower;
use crate::exit::{CONFLICT, Failure, NOT_FOUND};

/// The files at or below one path.
#[derive(Default)]
pub struct Listing {
    /// In rank order.
    pub nodes: Vec<Node>,
    /// Each file's index in `nodes`.
    pub chosen: BTreeMap<PathBuf, usize>,
    /// Why files may be missing.
    pub failure: Option<Failure>,
}

pub struct Node {
    pub source: Source,
    pub files: BTreeMap<PathBuf, v1::LeftFile>,
    /// The messages that name links and caches.
    pub skipped: Vec<v1::FilePiece>,
}

impl Node {
    async fn list(&mut self, client: &Client, path: &Path) -> Result<(), Failure> {
        let mut pieces = open(client, &self.source, path, true).await?;
        while let Some(mut piece) = pieces.message().await.map_err(|status| refused(&self.source, status))? {
            if let Some(file) = piece.file.take() {
                self.files.insert(PathBuf::from(OsStr::from_bytes(&file.path)), file);
            } else if !piece.left_out.is_empty() || !piece.skipped_cache.is_empty() {
                self.skipped.push(piece);
            }
        }
        Ok(())
    }

    /// Tells a missing path from a removed attempt.
    async fn has_attempt(&self, client: &Client) -> bool {
        let Ok(mut pieces) = open(client, &self.source, Path::new(""), true).await else { return false };
        pieces.message().await.is_ok()
    }
}

impl Listing {
    /// The largest subtrees of `path` in which all of a node's files are chosen, each with the modes of its parents.
    pub fn subtrees<'a>(&'a self, index: usize, path: &'a Path) -> BTreeMap<&'a Path, &'a [u32]> {
        let (chosen, others): (Vec<_>, Vec<_>) =
            self.nodes[index].files.iter().partition(|(name, _)| self.chosen.get(*name) == Some(&index));
        let mut subtrees = BTreeMap::<&Path, &[u32]>::new();
        if others.is_empty() && !chosen.is_empty() {
            subtrees.insert(path, &[]);
            return subtrees;
        }
        let mixed: BTreeSet<&Path> = others.into_iter().flat_map(|(name, _)| name.ancestors()).collect();
        for (name, file) in chosen {
            if let Some((levels, top)) = name.ancestors().take_while(|dir| !mixed.contains(dir)).enumerate().last() {
                subtrees.insert(top, &file.directory_modes[..file.directory_modes.len().saturating_sub(levels)]);
            }
        }
        subtrees
    }

    /// Adds the files that no node is known to have written. If their copies differ, any of them may be stale.
    fn choose_restored(&mut self) {
        for name in self.nodes.iter().flat_map(|node| node.files.keys()) {
            if self.chosen.contains_key(name) {
                continue;
            }
            let version = |node: &Node| node.files.get(name).map(|file| (file.size, file.modified_unix_ms));
            if self.nodes.iter().all(|node| version(node) == version(&self.nodes[0])) {
                self.chosen.insert(name.clone(), 0);
            } else if self.failure.is_none() {
                let what = format!("skipped restored files that a node deleted or replaced, such as {name:?}");
                self.failure = Some(Failure::new(CONFLICT, what).advise("use --rank N to fetch one node's files"));
            }
        }
    }
}

/// Lists the node of `rank`, or else all nodes up to the first that fails. The lowest rank that wrote a file wins.
pub async fn list(follower: &Follower, job: &v1::Job, attempt: Option<u32>, rank: Option<u32>, path: &Path) -> Listing {
    let per_node = job.spec.as_ref().and_then(|spec| spec.shape.as_ref()).map_or(1, |it| it.ranks_per_node.max(1));
    let (client, mut listing) = (&follower.client, Listing::default());
    let (mut missing, mut resumed_ms) = (Vec::new(), 0);
    for rank in rank.map_or(0..ranks(job), |rank| rank..rank + 1).step_by(per_node as usize) {
        let source = match source(follower, job, OutputSelector { rank, attempt, ..Default::default() }).await {
            // Another attempt may have had more nodes.
            Ok(Some(source)) if listing.nodes.first().is_none_or(|first| first.source.token == source.token) => source,
            other => {
                listing.failure = other.err();
                break;
            }
        };
        let index = listing.nodes.len();
        if index == 0 {
            resumed_ms = resumed_unix_ms(client, job, source.token).await.unwrap_or(0);
        }
        let mut node = Node { source, files: BTreeMap::new(), skipped: Vec::new() };
        if let Err(failure) = node.list(client, path).await {
            if failure.code == NOT_FOUND && node.has_attempt(client).await {
                missing.push(failure);
            } else {
                listing.failure = Some(failure);
            }
        }
        for (name, _) in node.files.iter().filter(|(_, file)| file.modified_unix_ms >= resumed_ms) {
            listing.chosen.entry(name.clone()).or_insert(index);
        }
        listing.nodes.push(node);
        // An absolute path is valid only on one node.
        if listing.failure.is_some() || listing.chosen.contains_key(path) || path.is_absolute() {
            break;
        }
    }
    if listing.failure.is_none() && missing.len() == listing.nodes.len() {
        listing.failure = Some(missing.into_iter().next().unwrap_or_else(|| not_started(job)));
    }
    listing.choose_restored();
    listing
}

/// When the attempt began, if it may have restored a managed checkpoint.
async fn resumed_unix_ms(client: &Client, job: &v1::Job, token: u64) -> Option<u64> {
    job.checkpoint.as_ref().filter(|checkpoint| Path::new(&checkpoint.path).is_relative())?;
    let began = match job.attempts.iter().find(|attempt| attempt.token == token) {
        Some(ended) => (ended.attempt > 1).then_some(ended.granted_clock_ms)?,
        None => job.attempts.last()?.ended_clock_ms,
    };
    let clock = match Clock::at_end(job) {
        Some(clock) => clock,
        None => Clock::ask(client).await?,
    };
    u64::try_from(clock.unix_ms_of(began)).ok()
}

fn not_started(job: &v1::Job) -> Failure {
    Failure::new(NOT_FOUND, format!("job {} left no files: it has not started, and is {}", job.id, job.state))
        .advise(format!("see ares why {} for the reason", job.id))
}
