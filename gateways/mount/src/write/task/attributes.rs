//! Attribute changes. They are sent to the cluster immediately, except that a new file's attributes are sent
//! with its first version.

use bytes::Bytes;
use eggs_client::{AttributeChanges, ClientError};
use eggs_mount_core::Errno;
use eggs_mount_core::attributes::Xattrs;
use eggs_proto::limits::XATTR_BYTES_MAX;
use eggs_proto::properties::{Property, RECORD};
use eggs_proto::xattr_alias::drop_waiting;

use super::{WritableFileTask, now, reply};
use crate::backend::errors::errno;
use crate::write::file::{FileCommand, ReplyTo, SetAttributes};

fn size_of_xattrs(xattrs: &[(Bytes, Bytes)]) -> usize {
    xattrs.iter().map(|(name, value)| name.len() + value.len()).sum()
}

impl WritableFileTask {
    pub(super) async fn set_attributes(&mut self, set: Box<SetAttributes>, answer: ReplyTo<()>) {
        // Defer the change, because the version being published would not include it.
        if self.publication.is_some() {
            return self.later.push(FileCommand::SetAttributes { changes: set, answer });
        }
        let SetAttributes { changes, with, without } = *set;
        let xattrs = self.changed_xattrs(&changes);
        // A new file's attributes are sent with its first contents, because tar sets three for each file.
        // Reject now whatever the cluster would reject then.
        let later = if size_of_xattrs(&xattrs) > XATTR_BYTES_MAX {
            Err(Errno::FBIG)
        } else {
            self.check_xattrs(with.iter().chain(&changes.remove_xattrs), &without)
        };
        if later.is_ok()
            && let Err(error) = self.set_on_newer(&changes).await
            && !error.is_not_found()
        {
            return reply(answer, Err(errno(&error)));
        }
        let client = &self.shared.client;
        let version = self.sources.base.inode;
        // Defer S3 metadata (notes) to the next version. Such metadata, as set by `cp -a`, describes the new
        // contents, and would be wrong on the version that they replace.
        let is_note = changes.set_xattrs.iter().any(|(name, _)| Property::of_xattr(name) == Property::Note);
        let is_for_next = is_note && self.core.is_changed();
        let set = if is_for_next || self.core.is_unfinished() || self.core.version().is_none() {
            later
        } else {
            match client.set_attributes_if(version, changes.clone(), with, without).await {
                // The version was a placeholder, which was removed together with its name.
                Err(error) if error.is_not_found() && (self.core.is_changed() || !self.core.is_named()) => {
                    later
                }
                set => set.map_err(|error| errno(&error)),
            }
        };
        if set.is_err() {
            return reply(answer, set);
        }
        self.attributes.changed_at =
            if self.core.is_changed() { now() } else { self.shared.changed_at(version).await };
        let attributes = &mut self.attributes;
        attributes.mode = changes.mode.unwrap_or(attributes.mode);
        attributes.uid = changes.uid.unwrap_or(attributes.uid);
        attributes.gid = changes.gid.unwrap_or(attributes.gid);
        attributes.mtime = changes.mtime.unwrap_or(attributes.mtime);
        attributes.atime = changes.atime.unwrap_or(attributes.atime);
        self.xattrs = xattrs;
        self.has_unstored_attributes |= self.core.is_changed() || self.core.is_unfinished();
        self.show();
        reply(answer, Ok(()));
    }

    /// Applies the changes to a version that another host has saved since the file was opened, unless a
    /// version from this host will replace it.
    async fn set_on_newer(&mut self, changes: &AttributeChanges) -> Result<(), ClientError> {
        if self.core.is_changed() || !self.core.is_named() {
            return Ok(());
        }
        let client = &self.shared.client;
        let newest = client.names_in(self.place.directory, "")?.lookup(&self.place.name).await?.metadata;
        let is_same_file = (newest.identity, newest.uid) == (self.attributes.identity, self.attributes.uid);
        if is_same_file && newest.inode != self.version() {
            client.set_attributes_inode(newest.inode, changes.clone()).await?;
        }
        Ok(())
    }

    fn changed_xattrs(&self, changes: &AttributeChanges) -> Xattrs {
        let AttributeChanges { set_xattrs, remove_xattrs, .. } = changes;
        let is_changed =
            |name: &Bytes| remove_xattrs.contains(name) || set_xattrs.iter().any(|(set, _)| set == name);
        let mut xattrs = self.xattrs.clone();
        // Drop the S3 metadata that is waiting for a valid record, as the shard does: a new S3 record must
        // not make another record's metadata visible again.
        if set_xattrs.iter().any(|(name, _)| name == RECORD) {
            drop_waiting(&mut xattrs, self.attributes.mtime);
        }
        xattrs.retain(|(name, _)| !is_changed(name));
        xattrs.extend_from_slice(set_xattrs);
        xattrs.sort();
        xattrs
    }

    /// Checks that the file has all the extended attributes in `with`, and none in `without`.
    fn check_xattrs<'a>(
        &self,
        mut with: impl Iterator<Item = &'a Bytes>,
        without: &[Bytes],
    ) -> Result<(), Errno> {
        let is_there = |name: &Bytes| self.xattrs.iter().any(|(known, _)| known == name);
        if !with.all(is_there) {
            return Err(Errno::NODATA);
        }
        if without.iter().any(is_there) { Err(Errno::EXIST) } else { Ok(()) }
    }
}
