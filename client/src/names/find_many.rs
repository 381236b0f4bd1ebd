//! Batched path lookup. Each parent directory is looked up once. If many names in a directory are needed,
//! they are taken from its listing.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_proto::limits::NAME_BYTES_MAX;
use eggs_proto::{InodeId, Time};
use futures_util::{StreamExt, stream};

use crate::error::{ClientError, Result};
use crate::names::path::ParsedPath;
use crate::names::walk::PathWalkOptions;
use crate::types::ListOptions;
use crate::{Client, View};

/// Minimum number of needed names for which a directory is listed. Fewer names are looked up individually.
const LIST_FROM: usize = 8;
/// If fewer than one in this many entries of a listing page were needed, the listing stops and the remaining
/// names are looked up one by one.
const WANTED_PER_PAGE_MIN: usize = 16;
const PAGE: u32 = 1024;
/// Maximum number of concurrent lookups.
const IN_FLIGHT: usize = 16;

/// Names in one directory, each with its index in the requested paths.
type Names = Vec<(Bytes, usize)>;

/// # Batched path lookup
impl Client {
    /// Resolves `paths` to inodes, following links. The results are in the order of the paths.
    pub async fn find_many(&self, paths: &[impl AsRef<[u8]> + Sync]) -> Vec<Result<InodeId>> {
        self.at(Time::ZERO).find_many(paths).await
    }
}

impl View {
    /// Resolves `paths` to inodes, following links. The results are in the order of the paths.
    pub async fn find_many(&self, paths: &[impl AsRef<[u8]> + Sync]) -> Vec<Result<InodeId>> {
        let mut answers: Vec<Option<Result<InodeId>>> = paths.iter().map(|_| None).collect();
        let mut directories = BTreeMap::<Vec<Bytes>, Names>::new();
        for (n, path) in paths.iter().enumerate() {
            match ParsedPath::parse(path.as_ref()).map(ParsedPath::split) {
                Ok(Some((parent, name))) => directories.entry(parent.names).or_default().push((name, n)),
                Ok(None) => answers[n] = Some(Ok(InodeId::ROOT)),
                Err(error) => answers[n] = Some(Err(error)),
            }
        }
        directories.retain(|_, names| names.len() >= LIST_FROM);
        let listings =
            directories.into_iter().map(|(parent, names)| self.find_in(ParsedPath { names: parent }, names));
        let mut listings = stream::iter(listings.collect::<Vec<_>>()).buffer_unordered(IN_FLIGHT);
        while let Some(found) = listings.next().await {
            found.into_iter().for_each(|(n, inode)| answers[n] = Some(Ok(inode)));
        }
        // Resolve the remaining paths individually: unlisted names, missing names and symlinks.
        let rest: Vec<usize> = (0..paths.len()).filter(|&n| answers[n].is_none()).collect();
        let walks = rest.into_iter().map(|n| async move { (n, self.follow(paths[n].as_ref()).await) });
        let mut walks = stream::iter(walks.collect::<Vec<_>>()).buffer_unordered(IN_FLIGHT);
        while let Some((n, found)) = walks.next().await {
            answers[n] = Some(found);
        }
        let missing = || Err(ClientError::protocol("no answer"));
        answers.into_iter().map(|answer| answer.unwrap_or_else(missing)).collect()
    }

    async fn follow(&self, path: &[u8]) -> Result<InodeId> {
        let want = PathWalkOptions { follow: true, ..PathWalkOptions::default() };
        Ok(self.find(ParsedPath::parse(path)?, want).await?.0.inode)
    }

    /// Looks for `names` in the directory's listing. Stops early when a page has too few matches to be worth
    /// reading.
    async fn find_in(&self, directory: ParsedPath, mut names: Names) -> Vec<(usize, InodeId)> {
        names.sort_unstable();
        let mut found = Vec::new();
        let want = PathWalkOptions { follow: true, ..PathWalkOptions::default() };
        let Ok((directory, _)) = self.find(directory, want).await else { return found };
        let mut names = names.into_iter().peekable();
        while let Some((next, _)) = names.peek() {
            let options = ListOptions { after: just_before(next), page: PAGE, ..ListOptions::default() };
            let page = self.list_inode(directory.inode, options).next_page().await;
            let Ok(Some(page)) = page else { break };
            let Some(last) = page.last().map(|entry| entry.name.clone()) else { break };
            let before = found.len();
            let mut entries = page.iter().peekable();
            while let Some((name, n)) = names.next_if(|(name, _)| *name <= last) {
                while entries.next_if(|entry| entry.name < name).is_some() {}
                let entry = entries.peek().filter(|entry| entry.name == name && !entry.target.is_symlink());
                found.extend(entry.map(|entry| (n, entry.target)));
            }
            if (found.len() - before) * WANTED_PER_PAGE_MIN < page.len() {
                break;
            }
        }
        found
    }
}

/// Returns a name that sorts before `name`, as close to it as possible.
fn just_before(name: &[u8]) -> Bytes {
    let Some((&last, head)) = name.split_last() else { return Bytes::new() };
    let mut before = head.to_vec();
    if let Some(less) = last.checked_sub(1).filter(|less| !matches!(less, 0 | b'/')) {
        before.push(less);
        before.resize((before.len() + 8).min(NAME_BYTES_MAX), 0xff);
    }
    before.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn just_before_returns_a_smaller_valid_name() {
        for name in [&b"a"[..], b"file0001", b"\x01", b"\x02", b"x0", b"0", &[b'z'; 255]] {
            let before = just_before(name);
            assert!(&before[..] < name && before.len() <= NAME_BYTES_MAX, "{name:?}");
        }
        assert!(just_before(b"b") > Bytes::from_static(b"a"));
    }
}
