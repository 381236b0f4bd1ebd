//! Creates hard links (ADR 0044). Path walks and listings resolve the links, so the rest of the library only
//! deals with the file versions that they point to.

use bytes::Bytes;
use eggs_client_core::holds::Urgency;
use eggs_proto::names::stub;
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, ShardError, Time, pb, policy};
use futures_util::future::BoxFuture;

use crate::connection::link_count::mark;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::names::by_path::{done_at, is_changed, link_reply};
use crate::names::path::ParsedPath;
use crate::names::walk::PathWalkOptions;
use crate::types::{CreateOptions, Made, Metadata, MoreAttributes, NewAttributes, Replace};
use crate::{Client, Directory};

/// Maximum number of attempts, in case the file is saved again between its lookup and its first link.
const TRIES: usize = 16;

/// # Hard links
impl Client {
    /// Gives a file an additional name, which must not exist yet. A symbolic link at the end of `original` is
    /// not followed.
    ///
    /// All names have the same attributes, and the same contents when programs write the file in a mount. A
    /// new file that replaces one of the names does not affect the other names.
    ///
    /// # Errors
    /// `Other` if the `share` policy is off in either directory.
    pub async fn hard_link(&self, original: impl AsRef<[u8]>, link: impl AsRef<[u8]>) -> Result<()> {
        let (directory, name) = self.parent_of(original.as_ref()).await?;
        self.make(link).hard_link(&directory, name).await.map(drop)
    }
}

/// # Hard links
impl Directory {
    /// Returns whether files in this directory may get hard links. This requires the `share` policy, because
    /// version 0.2.0 cannot read such files.
    pub fn allows_hard_links(&self) -> bool {
        self.inode.is_anchor() || policy::shares(&self.policies)
    }

    /// Implements [`NewEntry::hard_link`](crate::NewEntry::hard_link), and returns the link. If `known` is
    /// given, the name must point to that version, or to another version with the same identity.
    #[doc(hidden)]
    pub fn link_to<'a>(
        &'a self,
        (name, known): (&'a [u8], Option<(InodeId, u64)>),
        to: &'a Directory,
        new_name: &'a [u8],
        replace: Replace,
    ) -> BoxFuture<'a, Result<Made>> {
        Box::pin(async move {
            let ((name, what), (new_name, new_what)) = (self.checked(name)?, to.checked(new_name)?);
            if let Some(directory) = [self, to].into_iter().find(|directory| !directory.allows_hard_links()) {
                return Err(ClientError::refused(
                    Refusal::Other,
                    "hard links require the `share` policy",
                    &directory.text,
                ));
            }
            let _claim = to.admit_link(self, &name, &new_name).await?;
            let directory = self.inode.0;
            let new_directory = to.inode.0;
            let replace = replace.to_wire();
            let op = pb::HardLink { file: 0, directory, name, new_directory, new_name, replace };
            let mut version =
                known.map(|(version, _)| version).filter(|version| version.shard() == self.inode.shard());
            for _ in 0..TRIES {
                let file = match version.take() {
                    Some(version) => Ok(version),
                    None => match self.lookup(&op.name).await?.metadata {
                        found if known.is_some_and(|(_, identity)| identity != found.identity) => break,
                        found => self.linkable(&op.name, found).await,
                    },
                };
                let made =
                    async { to.add_link(pb::HardLink { file: file?.0, ..op.clone() }, &new_what).await }
                        .await;
                if !is_changed(&made) {
                    return made;
                }
            }
            Err(ClientError::of(ShardError::Changed, what))
        })
    }

    /// Queues a hard link from an unused name to the file `version` in a directory with a write delegation
    /// (hold), which requires [`Durable::AtSync`](crate::Durable::AtSync). Returns the time of the change, or
    /// `None` if the link could not be queued and nothing was done.
    ///
    /// If the old name is removed next, the link and the removal reach the cluster as a single move.
    #[doc(hidden)]
    pub async fn queue_link(
        &self,
        (name, version): (&[u8], InodeId),
        to: &Directory,
        new_name: &[u8],
    ) -> Result<Option<Time>> {
        let shared = &self.client.shared;
        let defers = shared.defers_in(self.inode) && shared.defers_in(to.inode);
        if !defers || !self.allows_hard_links() || !to.allows_hard_links() {
            return Ok(None);
        }
        let (name, _) = self.checked(name)?;
        let (new_name, what) = to.checked(new_name)?;
        let _claim = to.admit_link(self, &name, &new_name).await?;
        let op = write_op::Op::HardLink(pb::HardLink {
            file: version.0,
            directory: self.inode.0,
            name,
            new_directory: to.inode.0,
            new_name,
            replace: Replace::Refuse.to_wire(),
        });
        let queued = shared.queue(version.shard(), &op, Urgency::Deferred, shared.deadline()).await?;
        match queued {
            // If the queue was delayed, the caller had to wait until the link was sent, so this is the
            // shard's own result.
            Some(pb::WriteResult { result: Some(write_result::Result::HardLink(_)), time }) => {
                Ok(Some(Time(time)))
            }
            queued => queued.map(|result| done_at(result, &what)).transpose(),
        }
    }

    /// Returns a version of the file that can be hard-linked. Creating the first link changes the name and
    /// the inode in one write, so both must be on the same shard. A file that was moved here from another
    /// shard is therefore first saved again, sharing its contents.
    async fn linkable(&self, name: &Bytes, found: Metadata) -> Result<InodeId> {
        if found.is_directory() {
            return Err(ClientError::of(ShardError::IsDirectory, self.what(name)));
        }
        if found.anchor().is_some() || found.inode.shard() == self.inode.shard() {
            return Ok(found.inode);
        }
        let Metadata { inode, mode, uid, gid, identity, xattrs, .. } = found;
        let attributes = Some(NewAttributes { mode, uid, gid, mtime: Some(found.mtime.0) });
        let options = CreateOptions { attributes, replace: Replace::File, size_hint: Some(found.size) };
        let born_at = Some(if found.born_at.is_unset() { found.created_at } else { found.born_at });
        let more = MoreAttributes { atime: Some(found.atime), born_at, xattrs, identity };
        if inode.is_file() {
            let source = self.client.open_inode(inode).await?;
            let mut writer = self.make(name).options(&options).more_attributes(more).writer().await?;
            writer.write_range(&source, 0..source.size(), &mut drop).await?;
            return Ok(writer.publish(inode).await?.inode);
        }
        let bytes = if inode.is_symlink() { self.client.read_link_inode(inode).await? } else { Bytes::new() };
        let op = pb::PutSmall {
            symlink: inode.is_symlink(),
            special_file: inode.special_file().map_or(0, |special| special as u32),
            device: found.device.0,
            expected: inode.0,
            more: self.client.more(more, false).with_name,
            ..self.put_small(name.clone(), bytes, &options)
        };
        let result = self.client.shared.write_one(self.inode, write_op::Op::PutSmall(op)).await?;
        Ok(InodeId(link_reply(result, &self.what(name))?.0.inode))
    }

    /// Creates a link on the file's shard, and moves the link here if this directory is on another shard.
    async fn add_link(&self, op: pb::HardLink, what: &str) -> Result<Made> {
        let shared = &self.client.shared;
        let result = shared.write_one(InodeId(op.file), write_op::Op::HardLink(op.clone())).await?;
        let (link, anchor) = match result.result {
            Some(write_result::Result::HardLink(reply)) => (InodeId(reply.link), reply.anchor),
            Some(write_result::Result::Error(error)) => return Err(ClientError::from_shard(&error, what)),
            _ => return Err(ClientError::other_reply("link")),
        };
        if link.shard() == self.inode.shard() {
            return Ok(Made { inode: link, at: Some(Time(result.time)) });
        }
        let name_it = |new_name| {
            let undelete = pb::UndeleteInode {
                directory: anchor,
                name: stub(link).into(),
                died_at: result.time,
                target: link.0,
                new_directory: op.new_directory,
                new_name,
            };
            shared.transact(undelete, what)
        };
        let mut named = name_it(op.new_name.clone()).await;
        // Use a temporary name, because only a rename can replace a file atomically.
        if op.replace() == pb::Replace::File && named.as_ref().is_err_and(ClientError::is_exists) {
            let temporary = Bytes::from(format!(".eggs-link-{:x}", link.0));
            named = name_it(temporary.clone()).await;
            if named.is_ok() {
                let moved = self.move_to(&temporary, None, self, &op.new_name, Replace::File).await;
                if moved.is_err() {
                    if_found(self.unlink(&temporary).await)?;
                }
                return Ok(Made { inode: link, at: moved?.at });
            }
        }
        // Mark the link as unnamed only after a definite rejection. Without a reply, the link may still get
        // its name.
        if named.as_ref().is_err_and(|error| error.refusal().is_some_and(|kind| kind != Refusal::Busy)) {
            shared.mark_links(self.inode.shard(), vec![mark(link.0, false, result.time)]).await;
        }
        Ok(Made { inode: link, at: Some(Time(named?.created_at)) })
    }

    /// Returns the link through which a name points to `version`. Conditional operations on that name must
    /// specify the link.
    pub(crate) async fn link_of(&self, name: &[u8], version: InodeId) -> Result<Option<InodeId>> {
        let walked = self
            .client
            .walk(
                &self.start(),
                ParsedPath::default().join(name),
                PathWalkOptions::default(),
                &self.what(name),
            )
            .await;
        Ok(if_found(walked)?.filter(|walked| walked.inode == version).and_then(|walked| walked.link))
    }
}
