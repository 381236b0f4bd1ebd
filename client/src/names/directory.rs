//! Operations on names in an already resolved directory, which need no path lookup.

use std::sync::Arc;

use bytes::Bytes;
use eggs_client_core::layout::Rules;
use eggs_proto::limits::PATH_BYTES_MAX;
use eggs_proto::pb::write_op;
use eggs_proto::versions::Versioned;
use eggs_proto::{CrossdirError, Device, InodeId, ServiceError, SpecialFile, Time, pb, policy};
use futures_util::future::BoxFuture;

use crate::error::{ClientError, Result};
use crate::names::by_path::{
    DIRECTORY_MODE, attributes_or, check_directory, check_name, done, done_at, file_attributes, link_reply,
};
use crate::names::listing::Listing;
use crate::names::locked_keys::{DepartingEntry, has_object_lock};
use crate::names::more_attributes::ExtraAttributes;
use crate::names::path::ParsedPath;
use crate::names::rename::{NewParent, RenamePaths};
use crate::names::walk::WalkStart;
use crate::types::{
    CreateOptions, ListOptions, Made, MoreAttributes, Moved, NewAttributes, Policies, Replace, Resolved,
};
use crate::{Client, Directory};

pub(crate) const LINK_MODE: u32 = 0o777;

/// Extracts the new inode and its creation time from the shard's reply.
fn made(result: pb::WriteResult, what: &str) -> Result<Made> {
    let (reply, at) = link_reply(result, &what)?;
    Ok(Made { inode: InodeId(reply.inode), at: Some(at) })
}

/// # Directories by inode
impl Client {
    /// Returns a handle to the directory with this inode, for name operations and reading. This sends no
    /// request, so the handle has no policies, neither its own nor inherited ones. To write files with
    /// contents, use [`Client::directory_inode`]. `path` appears in messages.
    ///
    /// # Errors
    /// `NotDirectory`: the inode is not a directory.
    pub fn names_in(&self, directory: InodeId, path: impl Into<String>) -> Result<Directory> {
        self.directory_with(directory, Policies::default(), path)
    }

    /// Like [`Client::names_in`], but takes the directory's effective policies, so that files can be written
    /// in it.
    pub fn directory_with(
        &self,
        directory: InodeId,
        policies: Policies,
        path: impl Into<String>,
    ) -> Result<Directory> {
        let path = path.into();
        check_directory(directory, &path)?;
        let policies = self.with_defaults(policies);
        let rules = Rules::new(&policies).map_err(ClientError::protocol)?;
        let rules = Arc::new(rules.with_cloud_on_disks(self.shared.cached_map().has_cloud_on_disks));
        let policies = Arc::new(policies);
        Ok(Directory { client: self.clone(), inode: directory, policies, rules, text: path.into() })
    }

    /// Fills in unset policies with defaults that suit the cluster's current drives. These remain defaults,
    /// so their layouts keep adapting when the drives change.
    pub fn with_defaults(&self, policies: Policies) -> Policies {
        policy::complete(policies, self.shared.cached_map().layouts.as_ref())
    }
}

/// # Names
impl Directory {
    pub(crate) fn start(&self) -> WalkStart {
        WalkStart { inode: self.inode, policies: (*self.policies).clone() }
    }

    /// Returns the path of `name` in this directory, for messages. An overlong path is shortened to an
    /// ellipsis and its last components.
    pub(crate) fn what(&self, name: &[u8]) -> String {
        let between = if self.text.ends_with('/') { "" } else { "/" };
        let what = format!("{}{between}{}", self.text, String::from_utf8_lossy(name));
        let from = what.ceil_char_boundary(what.len().saturating_sub(PATH_BYTES_MAX));
        match what[from..].find('/') {
            Some(slash) if from > 0 => format!("…{}", &what[from + slash..]),
            _ => what,
        }
    }

    /// Validates `name` and returns it together with its path for messages.
    pub(crate) fn checked(&self, name: &[u8]) -> Result<(Bytes, String)> {
        let what = self.what(name);
        Ok((Bytes::copy_from_slice(check_name(name, &what)?), what))
    }

    /// Builds the operation that creates a file with inline contents and links it into this directory.
    pub(crate) fn put_small(&self, name: Bytes, bytes: Bytes, options: &CreateOptions) -> pb::PutSmall {
        let attributes = Some(file_attributes(options));
        let replace = options.replace.to_wire();
        pb::PutSmall { directory: self.inode.0, name, bytes, attributes, replace, ..pb::PutSmall::default() }
    }

    pub fn inode(&self) -> InodeId {
        self.inode
    }

    /// Returns the policies that were in effect when the directory was looked up.
    pub fn policies(&self) -> &Policies {
        &self.policies
    }

    /// Returns the versioning settings from the directory's policies, or `None` if it has no versioning.
    #[doc(hidden)]
    pub fn versioned(&self) -> Option<Versioned> {
        Versioned::of(&self.policies)
    }

    /// Lists the directory. No request is made until the first page is asked for.
    pub fn list(&self, options: ListOptions) -> Listing {
        self.at(options.at).list(options)
    }

    /// Resolves one name.
    pub async fn lookup(&self, name: impl AsRef<[u8]>) -> Result<Resolved> {
        self.at(Time::ZERO).lookup(name).await
    }

    /// Looks up the subdirectory with this name.
    pub async fn directory(&self, name: impl AsRef<[u8]>) -> Result<Directory> {
        Ok(self.at(Time::ZERO).directory(name).await?.directory)
    }

    /// Opens a subdirectory by the inode that a listing returned. The result is the listed directory even if
    /// another directory has since taken its name.
    ///
    /// # Errors
    /// `NotFound`: the subdirectory is no longer in this directory.
    pub async fn below(&self, directory: InodeId) -> Result<Directory> {
        let what = format!("inode {directory}");
        let metadata = self.client.stat_inode(directory).await?;
        if metadata.parent != Some(self.inode) {
            return Err(ClientError::not_found(what));
        }
        let policies = policy::inherit(metadata.policies.unwrap_or_default(), &self.policies);
        self.client.directory_with(directory, policies, what)
    }

    pub(crate) fn new_directory<'a>(
        &'a self,
        name: &'a [u8],
        attributes: Option<NewAttributes>,
        more: MoreAttributes,
        is_scratch: bool,
    ) -> BoxFuture<'a, Result<Made>> {
        Box::pin(async move {
            let (name, what) = self.checked(name)?;
            let _claim = self.admit(&name, 0).await?;
            let attributes = Some(attributes_or(attributes.as_ref(), DIRECTORY_MODE));
            let ExtraAttributes { mut with_name, mut afterwards } = self.client.more(more, false);
            if is_scratch {
                with_name.get_or_insert_default().scratch = true;
            }
            let placing = self.client.placing(self.inode).await?;
            let made = loop {
                let parent = self.inode.0;
                let name = name.clone();
                let more = with_name.clone();
                if placing == pb::Placing::Stays && afterwards.is_none() {
                    let names = vec![name.clone()];
                    let more = more.clone();
                    let op = pb::LocalMkdir { parent, names, attributes, more, ..pb::LocalMkdir::default() };
                    if let Some(made) = self.client.mkdir_single_shard(op, &what).await? {
                        break made;
                    }
                }
                let op = pb::Mkdir { parent, name, attributes, more };
                match self.client.shared.crossdir_make(op, placing).await? {
                    // Ignore the time in the reply, because it is when the directory was linked, which is
                    // slightly later than its creation time.
                    Ok(reply) => break Made { inode: InodeId(reply.inode), at: None },
                    // The coordinator does not know yet that all hosts are upgraded, so set the extra
                    // attributes in a separate request afterwards.
                    Err(error)
                        if with_name.is_some() && error.code == CrossdirError::UnsupportedVersion.code() =>
                    {
                        afterwards = with_name.take();
                    }
                    Err(error) => return Err(ClientError::from_crossdir(&error, what)),
                }
            };
            self.client.shared.note_own_directory(made.inode);
            self.client
                .set_deferred_attributes(made.inode, afterwards)
                .await
                .map_err(|error| error.on(&what))?;
            Ok(made)
        })
    }

    /// Removes an empty directory and returns the time of its deletion.
    pub async fn rmdir(&self, name: impl AsRef<[u8]>) -> Result<Time> {
        let what = self.what(name.as_ref());
        let path = ParsedPath::default().join(check_name(name.as_ref(), &what)?);
        self.client.rmdir_from(&self.start(), path, &what).await
    }

    /// Implements [`NewEntry::symlink`](crate::NewEntry::symlink).
    #[doc(hidden)]
    pub async fn make_link(
        &self,
        name: impl AsRef<[u8]>,
        target: impl AsRef<[u8]>,
        options: &CreateOptions,
    ) -> Result<Made> {
        let (name, what) = self.checked(name.as_ref())?;
        let _claim = self.admit(&name, 0).await?;
        let file = self.put_small(name, Bytes::copy_from_slice(target.as_ref()), options);
        let attributes = Some(attributes_or(options.attributes.as_ref(), LINK_MODE));
        let op = pb::PutSmall { symlink: true, attributes, ..file };
        let result = self.client.shared.write_one(self.inode, write_op::Op::PutSmall(op)).await?;
        made(result, &what)
    }

    /// Implements [`NewEntry::special_file`](crate::NewEntry::special_file).
    #[doc(hidden)]
    pub async fn mknod(
        &self,
        name: impl AsRef<[u8]>,
        special: SpecialFile,
        device: Device,
        options: &CreateOptions,
    ) -> Result<Made> {
        self.make_special(name.as_ref(), (special, device), options, MoreAttributes::default()).await
    }

    pub(crate) async fn make_special(
        &self,
        name: &[u8],
        (special, device): (SpecialFile, Device),
        options: &CreateOptions,
        more: MoreAttributes,
    ) -> Result<Made> {
        let (name, what) = self.checked(name)?;
        let _claim = self.admit(&name, 0).await?;
        let file = self.put_small(name, Bytes::new(), options);
        if !self.client.shared.map().has_level_past {
            self.client.wait_for_upgrade("create an empty file instead", &what).await?;
        }
        let more = self.client.more(more, false).with_name;
        let op = pb::PutSmall { special_file: special as u32, device: device.0, more, ..file };
        let result = self.client.shared.write_one(self.inode, write_op::Op::PutSmall(op)).await?;
        made(result, &what)
    }

    /// Renames an entry, within this directory or into another one. Returns the inode that was replaced, if
    /// any.
    pub async fn rename_to(
        &self,
        from: impl AsRef<[u8]>,
        directory: &Directory,
        to: impl AsRef<[u8]>,
        replace: Replace,
    ) -> Result<Option<InodeId>> {
        Ok(self.move_to(from, None, directory, to, replace).await?.replaced)
    }

    /// Renames an entry, within this directory or into another one. `known` is the inode that the caller
    /// expects at `from`. If it is correct and is a file, a move to another directory takes one request less.
    #[doc(hidden)]
    pub async fn move_to(
        &self,
        from: impl AsRef<[u8]>,
        known: Option<InodeId>,
        directory: &Directory,
        to: impl AsRef<[u8]>,
        replace: Replace,
    ) -> Result<Moved> {
        let (old, from_text) = self.checked(from.as_ref())?;
        let (new, to_text) = directory.checked(to.as_ref())?;
        let words = RenamePaths { from: &from_text, to: &to_text };
        // Under `object-lock`, a lookup is needed to find out whether the entry is a directory.
        if self.inode == directory.inode && !has_object_lock(&self.policies) {
            if let Some(inode) = known {
                let leaving =
                    DepartingEntry { parent: self.inode, name: &old, inode, policies: &self.policies };
                self.client.check_expiry_stays(leaving, (self.inode, &new), &from_text).await?;
            }
            return self.client.rename_within(self.inode, old, new, replace, words).await;
        }
        // Ignore the hint for directories. If the directory has moved since, the coordinator may reject the
        // rename because of its new location.
        let known = known.filter(|known| !known.is_directory());
        let path = ParsedPath::default().join(&old);
        let new = (NewParent::Is(directory.clone()), new);
        self.client.rename_from(&self.start(), (path, old, known), new, replace, words).await
    }

    /// Exchanges an entry of this directory with an entry of `directory`, as [`Client::exchange`] does with
    /// paths.
    pub async fn exchange(
        &self,
        name: impl AsRef<[u8]>,
        directory: &Directory,
        other: impl AsRef<[u8]>,
    ) -> Result<()> {
        let one_text = self.what(name.as_ref());
        let other_text = directory.what(other.as_ref());
        let one = ParsedPath::default().join(check_name(name.as_ref(), &one_text)?);
        let other = ParsedPath::default().join(check_name(other.as_ref(), &other_text)?);
        let start = self.start();
        let other_start = directory.start();
        let second = (&other_start, other, &other_text[..]);
        self.client.exchange_from((&start, one, &one_text[..]), second, None).await
    }

    /// Removes a file or link.
    pub async fn unlink(&self, name: impl AsRef<[u8]>) -> Result<()> {
        self.remove_file(name).await.map(drop)
    }

    /// Like [`Directory::unlink`], but returns the instant at which the name was removed and the directory
    /// changed.
    #[doc(hidden)]
    pub async fn remove_file(&self, name: impl AsRef<[u8]>) -> Result<Time> {
        let (name, what) = self.checked(name.as_ref())?;
        done_at(self.client.shared.write_one(self.inode, self.unlinking(name, InodeId::NULL)).await?, &what)
    }

    /// Removes several files and links in batched requests. The results are in the order of the names.
    pub fn unlink_many(&self, names: Vec<Bytes>) -> BoxFuture<'_, Vec<Result<()>>> {
        Box::pin(async move {
            let op = |name: &Bytes| self.unlinking(name.clone(), InodeId::NULL);
            let answer = |name: &Bytes, result| done(result, &self.what(name));
            self.client.shared.write_each(self.inode.shard(), &names, op, answer).await
        })
    }

    /// Builds the operation that removes `name` if it points to `expected`. A null `expected` matches any
    /// inode.
    pub(crate) fn unlinking(&self, name: Bytes, expected: InodeId) -> write_op::Op {
        write_op::Op::Unlink(pb::Unlink {
            directory: self.inode.0,
            name,
            expected: expected.0,
            ..Default::default()
        })
    }
}
