//! The exposure of a path: which policies can delete its files, and who can see them without a login.
//! Interfaces compare the exposure before and after they move files.

use std::collections::{BTreeSet, VecDeque};

use eggs_proto::retention::{ALL_TIME, Lifetime};
use eggs_proto::text::period;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::{BoxFuture, try_join_all};

use crate::error::Result;
use crate::internal::{Exposure, Internal};
use crate::upkeep::Upkeep;
use crate::{Client, Resolved};

/// Maximum number of directories to search. A move takes one step regardless of the tree's size, so only the
/// directories nearest to its top are searched.
const DIRECTORIES_MAX: usize = 1024;
const CONCURRENT_PAGES: usize = 32;

impl<'a> Internal<'a> {
    /// Returns the exposure of `path`. On failure returns the default, since this check must not make a
    /// command fail.
    pub fn exposure(self, path: &'a [u8]) -> BoxFuture<'a, Exposure> {
        Box::pin(async move { self.0.exposure(path).await.map(|(_, exposure)| exposure).unwrap_or_default() })
    }

    /// Returns human-readable notes on how the exposure of the files at `path` has changed from `before`.
    /// Policies and links that moved along with the files count as new.
    pub fn exposure_notes(self, path: &'a [u8], before: &'a Exposure) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            let client = self.0;
            let Ok((found, mut now)) = client.exposure(path).await else { return Vec::new() };
            let tree = client.first_directories(found.inode).await.unwrap_or_default();
            let places = Upkeep::new(client).places(&tree).await.unwrap_or_default();
            let carried = places.into_iter().filter_map(|place| place.retention?.kept?.expire_ns);
            let entered = now.expire_ns.filter(|&age_ns| age_ns < before.expire_ns.unwrap_or(ALL_TIME));
            let shortest = carried.chain(entered).min().filter(|&age_ns| age_ns != ALL_TIME);
            let note = |age_ns: u64| {
                format!("the `expire` policy deletes files there after {}", period(age_ns / 1_000_000_000))
            };
            let mut notes = Vec::from_iter(shortest.map(note));
            now.above.retain(|directory| !before.above.contains(directory));
            notes.extend(client.link_notes(&now.above, &tree).await.unwrap_or_default());
            notes
        })
    }
}

impl Client {
    async fn exposure(&self, path: &[u8]) -> Result<(Resolved, Exposure)> {
        let found = self.at(Time::ZERO).lookup(path).await?;
        let mut exposure =
            Exposure { expire_ns: Lifetime::Expire.in_policies(&found.policies), above: vec![InodeId::ROOT] };
        if self.is_closed() {
            exposure
                .above
                .extend(Internal(self).lineage(found.directory, InodeId::ROOT).await?.directories());
        }
        Ok((found, exposure))
    }

    async fn first_directories(&self, top: InodeId) -> Result<Vec<InodeId>> {
        let upkeep = Upkeep::new(self);
        let mut found = Vec::from_iter(top.is_directory().then_some(top));
        let mut waiting = VecDeque::from(found.clone());
        while !waiting.is_empty() && found.len() < DIRECTORIES_MAX {
            let asked = waiting.drain(..waiting.len().min(CONCURRENT_PAGES));
            let pages = try_join_all(
                asked.map(|parent| upkeep.directories_in(parent, InodeId::NULL)).collect::<Vec<_>>(),
            )
            .await?;
            let below = pages
                .into_iter()
                .flat_map(|(entries, _)| entries)
                .map(|entry| entry.directory)
                .collect::<Vec<_>>();
            waiting.extend(&below);
            found.extend(below);
        }
        found.truncate(DIRECTORIES_MAX);
        Ok(found)
    }

    /// Returns notes on the share links of the directories `above`, and on all share links in `tree`.
    async fn link_notes(&self, above: &[InodeId], tree: &[InodeId]) -> Result<Vec<String>> {
        let directories = above.iter().chain(tree).map(|directory| directory.0).collect::<Vec<_>>();
        if directories.is_empty() || !self.is_closed() || !self.shared.map().has_level_0_4_0 {
            return Ok(Vec::new());
        }
        let settings = self.shared.ask_registry(pb::FindSettings { directories }).await?.directories;
        let mut linked = settings
            .iter()
            .filter(|found| found.has_share_link)
            .map(|found| InodeId(found.directory))
            .collect::<BTreeSet<_>>();
        let mut links =
            if linked.is_empty() { Vec::new() } else { self.share_links().await.unwrap_or_default() };
        links.retain(|link| linked.contains(&link.directory));
        linked.retain(|&directory| links.iter().all(|link| link.directory != directory));
        links.retain(|link| link.at.is_none() && (link.file.is_empty() || tree.contains(&link.directory)));
        let own = links.iter().map(|link| {
            format!("a share link exposes files there; `eggsctl share rm {}` revokes it", link.id)
        });
        Ok(own
            .chain(
                (!linked.is_empty()).then(|| "another user's share link may expose files there".to_owned()),
            )
            .collect())
    }
}
