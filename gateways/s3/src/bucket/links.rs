//! Follows the symbolic links that stay within a bucket. Only reads follow links (S3-7).
//!
//! Every step is a walk from the top of the bucket with the caller's own client. The caller therefore needs
//! access to both the link and its target, and a link gives no access that the target's own key would not.

use std::collections::VecDeque;

use bytes::Bytes;
use eggs_client::{InodeId, Reached, Time};
use eggs_s3_core::key::Key;
use eggs_s3_core::links::{self, LINKS_MAX, PARENT};
use s3s::S3Result;

use super::Bucket;
use super::modified::dated;
use crate::error::if_found;

/// The file or directory that a path leads to.
#[derive(Debug)]
pub(super) struct ResolvedPath {
    /// The path from the top of the bucket, without links.
    pub names: Vec<Bytes>,
    /// The end of the walk. Its times account for the links too, so that a key whose link is pointed at an
    /// older file gets a later `Last-Modified` (S3-9).
    pub reached: Reached,
    /// The directories that contain the links on the path.
    pub holders: Vec<Vec<Bytes>>,
}

impl Bucket {
    /// Resolves the names `path`, starting in the directory `start`. Returns `None` if the path leads to
    /// nothing, out of the bucket, or through too many links. Fails if the path ends in a directory that the
    /// caller may not read, or enters and leaves one.
    pub(super) async fn resolve(&self, start: &[Bytes], path: &[Bytes]) -> S3Result<Option<ResolvedPath>> {
        let mut names = start.to_vec();
        let mut pending = path.iter().cloned().collect::<VecDeque<_>>();
        let mut holders = Vec::new();
        let mut linked_at = Time::ZERO;
        while holders.len() <= LINKS_MAX {
            // At this point `names` are all directories, so `..` removes the last of them.
            while pending.pop_front_if(|name| *name == PARENT).is_some() {
                if names.pop().is_none() {
                    return Ok(None);
                }
            }
            names.extend(std::iter::from_fn(|| pending.pop_front_if(|name| *name != PARENT)));
            let mut reached = self.reach(&names, false).await?;
            if reached.inode.is_symlink() {
                let Some(target) = self.link_target(reached.inode).await? else { return Ok(None) };
                let rest = names.split_off(reached.depth + 1);
                names.pop();
                pending = target.into_iter().chain(rest).chain(pending).collect();
                holders.push(names.clone());
                linked_at = linked_at.max(reached.named_at);
                continue;
            }
            let is_directory = reached.depth == names.len();
            if is_directory {
                self.check_readable(&reached.directory).await?;
                if !pending.is_empty() {
                    continue;
                }
            }
            let is_file = reached.inode.is_file() && reached.depth + 1 == names.len() && pending.is_empty();
            reached.named_at = reached.named_at.max(linked_at);
            reached.metadata = reached.metadata.take().map(|found| dated(found, linked_at));
            return Ok((is_directory || is_file).then_some(ResolvedPath { names, reached, holders }));
        }
        Ok(None)
    }

    /// Returns the names in the target of a link, or `None` if the link is gone or is not followed.
    pub(super) async fn link_target(&self, link: InodeId) -> S3Result<Option<Vec<Bytes>>> {
        let target = if_found(self.caller.client.read_link_inode(link).await)?;
        Ok(target.as_ref().and_then(links::target_names))
    }

    /// Returns the key of the object that a key with links stands for, and the time since which it has done
    /// so.
    pub async fn linked_key(&self, key: &Key) -> S3Result<Option<(Key, Time)>> {
        let path = [&key.directories[..], key.file.as_slice()].concat();
        let Some(ResolvedPath { mut names, reached, holders }) = self.resolve(&[], &path).await? else {
            return Ok(None);
        };
        // A directory may share its name with an object, which then has its alternative file name.
        let file = names.pop_if(|name| reached.inode.is_file() || key.file.as_ref() == Some(name));
        let is_object = !holders.is_empty() && file.is_some() == key.file.is_some();
        Ok(is_object.then_some((Key { directories: names, file }, reached.named_at)))
    }
}
