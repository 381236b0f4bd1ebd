//! Applies revoked access to history as well (MT-23).
//!
//! The kernel checks the permissions that a file had at the time, so that copies from history keep them. This
//! module also checks the current permissions of the same inodes, of the directories that they are in now,
//! and of whatever has their names now. Saving a file creates a new inode, so all three checks are needed.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::upkeep::Upkeep;
use eggs_client::{ClientError, ListOptions, Metadata};
use eggs_proto::acl::{self, InodePermissions, PosixAcl};
use eggs_proto::lineage::Lineage;
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

use super::errors::is_out_of_reach;
use crate::dispatch::RunningMount;

const READ: u32 = 0o4;
const SEARCH: u32 = 0o1;
/// How long directory permissions are cached, and so how soon a `chmod` applies to history. They are cached
/// because a walk through a snapshot checks the same directories for each file.
const REMEMBERED_FOR: Duration = Duration::from_secs(1);
const REMEMBERED_MAX: usize = 4096;

/// The user and groups of a program that reads history.
pub(crate) struct HistoryReader {
    pub uid: u32,
    pub groups: Vec<u32>,
}

#[derive(Debug, Clone)]
struct InodeAccessInfo {
    inode: InodeId,
    /// The parent directory. Null for a file, and for a removed directory.
    parent: InodeId,
    protection: InodePermissions,
}

/// Cache of current directory permissions, keyed by parent and name, or by inode and an empty name.
#[derive(Debug, Default)]
pub(crate) struct Protections(Mutex<HashMap<(InodeId, Bytes), (Instant, InodeAccessInfo)>>);

impl RunningMount {
    /// Returns whether a reader has lost access, since the instant `at`, to the last inode of the path `way`.
    pub async fn is_revoked(
        &self,
        reader: &HistoryReader,
        at: Time,
        way: &[(Bytes, InodeId)],
    ) -> Result<bool, ClientError> {
        let top =
            self.cluster.shown.borrow().directory.or(way.first().map(|&(_, top)| top)).unwrap_or_default();
        let mut at_path = Some(top);
        let mut parent = InodeId::NULL;
        for (depth, (name, inode)) in way.iter().enumerate() {
            let right = if depth + 1 == way.len() { READ } else { SEARCH };
            let denies = |seen: &InodeAccessInfo| !seen.protection.allows(reader.uid, &reader.groups, right);
            let by_path = self.today(at_path.unwrap_or_default(), name).await?;
            let mut found = Vec::from_iter(by_path.clone());
            if by_path.as_ref().is_none_or(|there| there.inode != *inode) {
                found.extend(self.today(parent, name).await?);
                found.extend(self.today(*inode, &Bytes::new()).await?);
                let last =
                    self.last_saved(parent, name, at).await?.filter(|_| inode.is_file()).unwrap_or(*inode);
                found.extend(self.today(last, &Bytes::new()).await?);
                if depth > 0 && self.was_moved_out_of_reach(reader, last, (parent, top)).await? {
                    return Ok(true);
                }
            }
            found.retain(|seen| seen.inode.kind() == inode.kind());
            // Refuse only if the historical permissions allow access. If they deny it too, the kernel must
            // have admitted the program through a capability or a group that is not known here.
            if found.iter().any(denies)
                && !denies(&self.protected(self.cluster.client.at(at).stat_inode(*inode).await?))
            {
                return Ok(true);
            }
            at_path = by_path.map(|there| there.inode);
            parent = *inode;
        }
        Ok(false)
    }

    /// Returns the last version of the file that had a name at an instant, if that file was removed or moved
    /// since.
    async fn last_saved(
        &self,
        directory: InodeId,
        name: &Bytes,
        at: Time,
    ) -> Result<Option<InodeId>, ClientError> {
        let options =
            ListOptions { dead: true, prefix: name.clone(), since: at.next(), ..ListOptions::default() };
        let mut listing = self.cluster.client.list_inode(directory, options);
        while !name.is_empty() && !listing.has_ended() {
            let page = match listing.next_entries().await {
                Err(error) if is_out_of_reach(&error) => break,
                page => page?,
            };
            if let Some(end) = page.iter().find(|entry| entry.name != name || entry.at_key().left_gap) {
                return Ok((end.name == name).then_some(InodeId(end.target)));
            }
        }
        Ok(None)
    }

    /// Returns whether an inode was moved from `parent` to a directory that the reader cannot reach from the
    /// directory `top`.
    async fn was_moved_out_of_reach(
        &self,
        reader: &HistoryReader,
        inode: InodeId,
        (parent, top): (InodeId, InodeId),
    ) -> Result<bool, ClientError> {
        let now_in = if inode.is_directory() {
            self.today(inode, &Bytes::new()).await?.map(|seen| seen.parent)
        } else {
            Upkeep::new(&self.cluster.client)
                .stored_totals(inode)
                .await?
                .map(|report| InodeId(report.counted_in))
        };
        let mut lineage = Lineage::of(now_in.filter(|&now_in| now_in != parent).unwrap_or_default());
        while let Some(here) = lineage.missing_below(top) {
            let Some(seen) = self.today(here, &Bytes::new()).await? else { break };
            if !seen.protection.allows(reader.uid, &reader.groups, SEARCH) {
                return Ok(true);
            }
            lineage.add(seen.parent);
        }
        Ok(false)
    }

    /// Returns the current permissions of the entry `name` in the directory `inode`, or of `inode` itself if
    /// the name is empty.
    async fn today(&self, inode: InodeId, name: &Bytes) -> Result<Option<InodeAccessInfo>, ClientError> {
        let client = &self.cluster.client;
        let key = (inode, name.clone());
        if let Some((_, seen)) =
            self.protections.0.lock().get(&key).filter(|(at, _)| at.elapsed() < REMEMBERED_FOR)
        {
            return Ok(Some(seen.clone()));
        }
        let asked = Instant::now();
        let found = if inode.is_null() {
            return Ok(None);
        } else if name.is_empty() {
            client.stat_inode(inode).await
        } else if inode.is_directory() {
            self.cluster.directory(inode)?.lookup(name).await.map(|found| found.metadata)
        } else {
            return Ok(None);
        };
        let seen = match found {
            Err(error) if is_out_of_reach(&error) => return Ok(None),
            found => self.protected(found?),
        };
        let mut known = self.protections.0.lock();
        if known.len() >= REMEMBERED_MAX {
            known.clear();
        }
        known.extend(seen.inode.is_directory().then(|| (key, (asked, seen.clone()))));
        Ok(Some(seen))
    }

    fn protected(&self, found: Metadata) -> InodeAccessInfo {
        let (uid, gid) = self.names().shown_owner();
        let acl = found
            .xattrs
            .into_iter()
            .find(|(name, _)| name == acl::ACCESS)
            .and_then(|(_, value)| PosixAcl::parse(&value));
        let protection = InodePermissions {
            mode: found.mode,
            uid: uid.unwrap_or(found.uid),
            gid: gid.unwrap_or(found.gid),
            acl,
        };
        InodeAccessInfo { inode: found.inode, parent: found.parent.unwrap_or_default(), protection }
    }
}
