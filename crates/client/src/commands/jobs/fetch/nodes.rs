//! Reads an attempt's files from one node, or as the union of a gang's nodes.

use std::path::Path;

use api_model::gang_files::{FileUnion, path_of};
use futures::{StreamExt, stream};
use proto::{Client, v1};

use super::download::{self, Event, Listing};
use super::paths::Transfer;
use crate::agents::files::probe;
use crate::agents::source::Source;
use crate::exit::{Failure, NOT_FOUND, UNAVAILABLE};

pub(super) const MAX_CONCURRENT_NODES: usize = 16;

pub(super) struct Nodes {
    pub first: Source,
    /// A gang's further nodes, in the order of their ranks. One that cannot be read matters only if it is needed.
    pub others: Vec<Result<Source, Failure>>,
}

/// The files below one path on all nodes.
#[derive(Default)]
struct Merged {
    union: FileUnion,
    remarks: Vec<String>,
    failure: Option<Failure>,
}

impl Nodes {
    pub fn single(first: Source) -> Self {
        Self { first, others: Vec::new() }
    }

    /// Whether any node is replaced by a copy of its persistent directory.
    pub fn has_copy(&self) -> bool {
        self.others.iter().flatten().chain([&self.first]).any(|source| source.shard.is_some())
    }

    pub async fn list(&self, client: &Client, path: &Path) -> Listing {
        if self.others.is_empty() {
            return download::list(client, &self.first, path).await;
        }
        let Merged { union, remarks, failure } = self.merge(client, path).await;
        Listing { files: union.files().map(|listed| listed.file.clone()).collect(), remarks, failure }
    }

    /// Returns the number of files. What can be read is copied even if a node fails.
    pub async fn copy(
        &self,
        client: &Client,
        transfer: &Transfer,
        (to, force): (&Path, bool),
        report: &mut dyn FnMut(Event<'_>),
    ) -> Result<usize, Failure> {
        if self.others.is_empty() {
            return download::copy(client, &self.first, transfer, (to, force), &Some, report).await;
        }
        let Merged { union, remarks, failure } = self.merge(client, &transfer.path).await;
        remarks.into_iter().for_each(|remark| report(Event::Remark(remark)));
        let mut without_remarks = |event: Event<'_>| {
            if !matches!(event, Event::Remark(_)) {
                report(event);
            }
        };
        let sources = std::iter::once(Some(&self.first)).chain(self.others.iter().map(|other| other.as_ref().ok()));
        let mut copied = 0;
        for (node, source) in sources.enumerate() {
            let Some(source) = source else { continue };
            // The request for a part of the listing lacks the modes of the directories above it.
            let select = |file: v1::LeftFile| {
                let listed = union.get(path_of(&file)).filter(|listed| listed.node == node)?;
                Some(v1::LeftFile { directory_modes: listed.file.directory_modes.clone(), ..file })
            };
            for path in union.requests(node, &transfer.path) {
                let part = Transfer { path, above: transfer.above.clone() };
                copied += download::copy(client, source, &part, (to, force), &select, &mut without_remarks).await?;
            }
        }
        failure.map_or(Ok(copied), Err)
    }

    async fn merge(&self, client: &Client, path: &Path) -> Merged {
        let mut merged = Merged::default();
        let (first, missing) = list_if_there(client, &self.first, path).await;
        merged.add(0, first);
        // Without the first node, it is not known which files of the others count.
        if merged.failure.is_some() || merged.union.is_settled(path) {
            return merged;
        }
        let listings = stream::iter(&self.others).map(|other| async move {
            match other {
                Ok(source) => list_if_there(client, source, path).await.0,
                Err(failure) => Listing { failure: Some(failure.clone()), ..Listing::default() },
            }
        });
        let mut listings = listings.buffered(MAX_CONCURRENT_NODES).enumerate();
        while let Some((at, listing)) = listings.next().await {
            merged.add(at + 1, Listing { failure: listing.failure.map(incomplete), ..listing });
            if merged.union.is_settled(path) {
                break;
            }
        }
        if merged.failure.is_none() && merged.union.files().len() == 0 {
            merged.failure = missing;
        }
        merged
    }
}

impl Merged {
    fn add(&mut self, node: usize, Listing { files, remarks, failure }: Listing) {
        files.into_iter().for_each(|file| self.union.add(node, file));
        for remark in remarks {
            if !self.remarks.contains(&remark) {
                self.remarks.push(remark);
            }
        }
        self.failure = self.failure.take().or(failure);
    }
}

/// A node that has the attempt's directory, but not the path, lists nothing. Its refusal is returned separately.
async fn list_if_there(client: &Client, source: &Source, path: &Path) -> (Listing, Option<Failure>) {
    let mut listing = download::list(client, source, path).await;
    let is_not_found = listing.failure.as_ref().is_some_and(|failure| failure.code == NOT_FOUND);
    let missing = if is_not_found && probe(client, source).await.is_ok() { listing.failure.take() } else { None };
    (listing, missing)
}

/// A node whose files are gone must not look like a path that does not exist.
fn incomplete(failure: Failure) -> Failure {
    let code = if failure.code == NOT_FOUND { UNAVAILABLE } else { failure.code };
    let message = format!("the files of one of the job's nodes are missing: {}", failure.message);
    let advice = [failure.advice.as_str(), "--rank 0 reads only the first node"];
    let advice = advice.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("; ");
    Failure { code, message, advice, ..failure }
}
