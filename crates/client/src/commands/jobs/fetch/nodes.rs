//! Reads an attempt's files from one node, or as the union of a gang's nodes.

use std::path::{Path, PathBuf};

use api_model::gang_files::{Digests, FileUnion, NodeFile, path_of};
use futures::{StreamExt, stream};
use proto::{Client, v1};

use super::download::{self, Event, Listing};
use super::paths::Transfer;
use crate::agents::files::{open, probe, refused};
use crate::agents::source::Source;
use crate::exit::{CONFLICT, Failure, NOT_FOUND, UNAVAILABLE};

pub(super) const MAX_CONCURRENT_NODES: usize = 16;

pub(super) struct Nodes {
    pub first: Source,
    /// A gang's further nodes, each with its first rank, in ascending order.
    pub others: Vec<(u32, Result<Source, Failure>)>,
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

    /// Those that were found, each with its first rank.
    fn sources(&self) -> impl Iterator<Item = (u32, &Source)> {
        let others = self.others.iter().filter_map(|(rank, other)| Some((*rank, other.as_ref().ok()?)));
        std::iter::once((0, &self.first)).chain(others)
    }

    /// Whether any node is replaced by a copy of its persistent directory.
    pub fn has_copy(&self) -> bool {
        self.sources().any(|(_, source)| source.shard.is_some())
    }

    /// A path that several nodes wrote is listed for each of them.
    pub async fn list(&self, client: &Client, path: &Path) -> Listing {
        if self.others.is_empty() {
            return download::list(client, &self.first, path).await;
        }
        let Merged { union, remarks, failure } = self.merge(client, path).await;
        let (files, ranks) = union.files().map(|listed| (listed.file.clone(), listed.rank)).unzip();
        Listing { files, ranks, remarks, failure }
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
        let Merged { mut union, remarks, failure } = self.merge(client, &transfer.path).await;
        remarks.into_iter().for_each(|remark| report(Event::Remark(remark)));
        match self.digests(client, &union, &transfer.path, report).await {
            Ok(digests) => union.merge_equal(&digests),
            // All versions are kept, and the failure of the listing is reported after them.
            Err(_) if failure.is_some() => {}
            Err(failure) => return Err(failure),
        }
        check_names(&union, transfer)?;
        if union.files().any(|it| union.is_ambiguous(path_of(&it.file))) {
            report(Event::Remark("Files that differ between nodes are copied from each, as NAME.rankN.".to_owned()));
        }
        let mut without_remarks = |event: Event<'_>| {
            if !matches!(event, Event::Remark(_)) {
                report(event);
            }
        };
        let mut copied = 0;
        for (rank, source) in self.sources() {
            let select = |file: v1::LeftFile| {
                let listed = union.versions(path_of(&file)).iter().find(|listed| listed.rank == rank)?;
                let path = name_of_copy(&union, listed).into_os_string().into_encoded_bytes().into();
                // The request for a part of the listing lacks the modes of the directories above it.
                Some(v1::LeftFile { path, directory_modes: listed.file.directory_modes.clone(), ..file })
            };
            for path in union.requests(rank, &transfer.path) {
                let part = Transfer { path, ..transfer.clone() };
                copied += download::copy(client, source, &part, (to, force), &select, &mut without_remarks).await?;
            }
        }
        failure.map_or(Ok(copied), Err)
    }

    /// Reads the versions that may be equal.
    async fn digests(
        &self,
        client: &Client,
        union: &FileUnion,
        requested: &Path,
        report: &mut dyn FnMut(Event<'_>),
    ) -> Result<Digests, Failure> {
        let mut digests = Digests::default();
        for (rank, source) in self.sources() {
            for path in union.requests_to_compare(rank, requested) {
                let mut pieces = open(client, source, &path, false).await?;
                while let Some(piece) = pieces.message().await.map_err(|status| refused(source, status))? {
                    digests.add(rank, &piece);
                    report(Event::Progress(&|| format!("Comparing the files of {}", source.node)));
                }
            }
        }
        Ok(digests)
    }

    async fn merge(&self, client: &Client, path: &Path) -> Merged {
        let mut merged = Merged::default();
        let (first, missing) = list_if_there(client, &self.first, path).await;
        merged.add(0, first);
        // Without the first node, it is not known which files of the others count.
        if merged.failure.is_some() {
            return merged;
        }
        let listings = stream::iter(&self.others).map(|(rank, other)| async move {
            match other {
                Ok(source) => (*rank, list_if_there(client, source, path).await.0),
                Err(failure) => (*rank, Listing { failure: Some(failure.clone()), ..Listing::default() }),
            }
        });
        let mut listings = listings.buffered(MAX_CONCURRENT_NODES);
        while let Some((rank, listing)) = listings.next().await {
            merged.add(rank, Listing { failure: listing.failure.map(incomplete), ..listing });
        }
        if merged.failure.is_none() && merged.union.is_empty() {
            merged.failure = missing;
        }
        merged
    }
}

impl Merged {
    fn add(&mut self, rank: u32, Listing { files, remarks, failure, .. }: Listing) {
        files.into_iter().for_each(|file| self.union.add(rank, file));
        for remark in remarks {
            if !self.remarks.contains(&remark) {
                self.remarks.push(remark);
            }
        }
        self.failure = self.failure.take().or(failure);
    }
}

/// No version of an ambiguous path keeps the plain name, under which it would pass for the job's only one.
fn name_of_copy(union: &FileUnion, version: &NodeFile) -> PathBuf {
    let mut path = path_of(&version.file).to_owned();
    if union.is_ambiguous(&path) {
        path.as_mut_os_string().push(format!(".rank{}", version.rank));
    }
    path
}

/// Refuses to rename a file that the user has named, or to give a copy the name of another file.
fn check_names(union: &FileUnion, transfer: &Transfer) -> Result<(), Failure> {
    let named = if transfer.is_match { None } else { union.named(&transfer.path) };
    for version in union.files() {
        let path = path_of(&version.file);
        if union.is_ambiguous(path) && (named == Some(path) || union.contains(&name_of_copy(union, version))) {
            let message = format!("{} differs between the nodes of ranks {}", path.display(), union.ranks_at(path));
            let advice = if named == Some(path) {
                "choose one with --rank N, or fetch its directory or a pattern to get each as NAME.rankN"
            } else {
                "fetch each node with its own --rank N and --to DIR"
            };
            return Err(Failure::new(CONFLICT, message).advise(advice));
        }
    }
    Ok(())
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
