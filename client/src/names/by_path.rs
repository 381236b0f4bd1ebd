//! Operations by path: lookups, directories, links, attributes and policies.

use bytes::Bytes;
use eggs_client_core::span::{Body, check_page};
use eggs_proto::acl::Creation;
use eggs_proto::balance::SPREAD;
use eggs_proto::limits::{LEVEL_PAST, MKDIR_NAMES_MAX, PATH_BYTES_MAX};
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::properties::{Permissions, USUAL_UMASK};
use eggs_proto::{InodeId, InodeType, ShardError, Time, level, names, pb, policy};
use futures_util::future::BoxFuture;

use crate::connection::call::UPGRADE_TIMEOUT;
use crate::error::{ClientError, Refusal, Result};
use crate::names::listing::Listing;
use crate::names::locked_keys::has_object_lock;
use crate::names::path::ParsedPath;
use crate::names::walk::{PathWalkOptions, WalkOutcome, WalkStart};
use crate::types::{
    AttributeChanges, CreateOptions, DirectoryPolicies, ListOptions, Metadata, MoreAttributes, NewAttributes,
    Policies, PolicyKind,
};
use crate::{Client, Directory};

pub(crate) const FILE_MODE: u32 = 0o644;
pub(crate) const DIRECTORY_MODE: u32 = 0o755;

/// The permissions with which missing directories are created.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MissingDirPermissions {
    Given(Option<NewAttributes>),
    /// Permissions are inherited from the parent. `mode` applies to the last directory only.
    Inherited {
        uid: u32,
        gid: u32,
        mode: Option<u32>,
    },
}

impl MissingDirPermissions {
    /// Returns the attributes for a new directory whose parent has the permissions `above`.
    fn attributes(self, above: &Permissions, is_last: bool) -> (NewAttributes, MoreAttributes) {
        match self {
            MissingDirPermissions::Given(given) => {
                let last = attributes_or(given.as_ref(), DIRECTORY_MODE);
                let on_the_way = NewAttributes { mode: DIRECTORY_MODE, mtime: None, ..last };
                (if is_last { last } else { on_the_way }, MoreAttributes::default())
            }
            MissingDirPermissions::Inherited { uid, gid, mode } => {
                let asked = Creation::asked(InodeType::Directory, mode.filter(|_| is_last), USUAL_UMASK, gid);
                let Permissions { mode, uid, gid, xattrs } = above.of_new(uid, asked);
                (
                    NewAttributes { mode, uid, gid, mtime: None },
                    MoreAttributes { xattrs, ..Default::default() },
                )
            }
        }
    }
}

/// Returns the caller's attributes for a new inode, or the defaults.
pub(crate) fn attributes_or(given: Option<&NewAttributes>, mode: u32) -> NewAttributes {
    given.copied().unwrap_or(NewAttributes { mode, uid: 0, gid: 0, mtime: None })
}

pub(crate) fn file_attributes(options: &CreateOptions) -> NewAttributes {
    attributes_or(options.attributes.as_ref(), FILE_MODE)
}

pub(crate) fn check_name<'a>(name: &'a [u8], what: &dyn std::fmt::Display) -> Result<&'a [u8]> {
    names::validate(name).map(|()| name).map_err(|error| match error {
        names::NameError::TooLong => ClientError::of(ShardError::NameTooLong, what),
        error => ClientError::refused(Refusal::InvalidName, error, what),
    })
}

pub(crate) fn check_directory(inode: InodeId, what: &dyn std::fmt::Display) -> Result<()> {
    if inode.is_directory() { Ok(()) } else { Err(ClientError::of(ShardError::NotDirectory, what)) }
}

/// Extracts the link reply and the time from the result of a write.
pub(crate) fn link_reply(
    result: pb::WriteResult,
    what: &dyn std::fmt::Display,
) -> Result<(pb::LinkReply, Time)> {
    match result.result {
        Some(write_result::Result::Link(reply)) => Ok((reply, Time(result.time))),
        Some(write_result::Result::Error(error)) => Err(ClientError::from_shard(&error, what)),
        _ => Err(ClientError::other_reply("write")),
    }
}

pub(crate) fn done(result: pb::WriteResult, what: &dyn std::fmt::Display) -> Result<()> {
    match result.result {
        Some(write_result::Result::Done(_) | write_result::Result::Link(_)) => Ok(()),
        Some(write_result::Result::Error(error)) => Err(ClientError::from_shard(&error, what)),
        _ => Err(ClientError::other_reply("write")),
    }
}

/// Like [`done`], but also returns the instant of the change.
pub(crate) fn done_at(result: pb::WriteResult, what: &dyn std::fmt::Display) -> Result<Time> {
    let at = Time(result.time);
    done(result, what).map(|()| at)
}

pub(crate) fn is_changed<T>(result: &Result<T>) -> bool {
    result.as_ref().is_err_and(|error| error.refusal() == Some(Refusal::Changed))
}

pub(crate) fn optional(inode: u64) -> Option<InodeId> {
    (inode != 0).then_some(InodeId(inode))
}

/// # Paths, attributes and policies
impl Client {
    /// Runs an operation on an inode. A refusal names that inode as its subject.
    pub(crate) async fn change(&self, inode: InodeId, op: write_op::Op) -> Result<()> {
        done(self.shared.write_one(inode, op).await?, &format_args!("inode {inode}"))
    }

    /// The inode that a path leads to now. A link at the end is not followed.
    pub async fn resolve(&self, path: impl AsRef<[u8]>) -> Result<InodeId> {
        self.at(Time::ZERO).resolve(path).await
    }

    /// The path with all links resolved, which is where a write to it goes. The last name may be missing.
    pub async fn real_path(&self, path: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        self.at(Time::ZERO).real_path(path).await
    }

    /// Returns the attributes of the inode at a path. Like lstat, it returns a link's own attributes.
    pub async fn stat(&self, path: impl AsRef<[u8]>) -> Result<Metadata> {
        self.at(Time::ZERO).stat(path).await
    }

    /// The attributes of an inode.
    pub async fn stat_inode(&self, inode: InodeId) -> Result<Metadata> {
        self.at(Time::ZERO).stat_inode(inode).await
    }

    /// The directory at a path.
    pub async fn directory(&self, path: impl AsRef<[u8]>) -> Result<Directory> {
        Ok(self.at(Time::ZERO).directory(path).await?.directory)
    }

    pub(crate) fn directory_of(&self, walked: WalkOutcome, what: &str, text: String) -> Result<Directory> {
        check_directory(walked.inode, &what)?;
        if walked.attributes.is_none() {
            return Err(ClientError::not_found(what));
        }
        self.directory_with(walked.inode, walked.policies, text)
    }

    /// Returns the parent directory of a path, and the path's last name.
    pub(crate) fn parent_of<'a>(&'a self, path: &'a [u8]) -> BoxFuture<'a, Result<(Directory, Bytes)>> {
        Box::pin(async move {
            let path = ParsedPath::parse(path)?;
            let what = path.to_string();
            let (parent, name) = path.split().ok_or_else(|| ClientError::of(ShardError::IsDirectory, "/"))?;
            let text = parent.to_string();
            let want = PathWalkOptions { attributes: true, follow: true, ..PathWalkOptions::default() };
            let walked = self.walk(&WalkStart::root(), parent, want, &what).await?;
            Ok((self.directory_of(walked, &what, text)?, name))
        })
    }

    /// Lists a directory. If `options.at` is set, lists the directory that was at the path at that time.
    pub async fn list(&self, path: impl AsRef<[u8]>, options: ListOptions) -> Result<Listing> {
        self.at(options.at).list(path, options).await
    }

    /// Lists a directory by its inode. No request is made until the first page is asked for.
    pub fn list_inode(&self, directory: InodeId, options: ListOptions) -> Listing {
        self.at(options.at).list_inode(directory, options)
    }

    /// Creates a directory and its missing parents. The directory may exist already. The new directories
    /// appear atomically, so a reader that sees one of them sees all.
    ///
    /// # Errors
    /// `TooDeep`: more than [`MKDIR_NAMES_MAX`] directories are missing.
    pub async fn mkdir_all(&self, path: impl AsRef<[u8]>) -> Result<InodeId> {
        self.mkdir_missing(path.as_ref(), MissingDirPermissions::Given(None)).await
    }

    /// Like [`Client::mkdir_all`], but the directories get this owner and [inherit](crate::NewEntry::inherit)
    /// permissions. `mode` applies to the last directory. Below a default ACL, the directories appear one
    /// after another.
    pub async fn mkdir_all_inheriting(
        &self,
        path: impl AsRef<[u8]>,
        uid: u32,
        gid: u32,
        mode: Option<u32>,
    ) -> Result<InodeId> {
        self.mkdir_missing(path.as_ref(), MissingDirPermissions::Inherited { uid, gid, mode }).await
    }

    /// Creates all missing directories of a path in one request. The parents get the default mode.
    pub(crate) fn mkdir_missing<'a>(
        &'a self,
        path: &'a [u8],
        new: MissingDirPermissions,
    ) -> BoxFuture<'a, Result<InodeId>> {
        Box::pin(async move {
            let path = ParsedPath::parse(path)?;
            let what = path.to_string();
            let inherits = matches!(new, MissingDirPermissions::Inherited { .. });
            // Try again if another client has created or removed some of the directories in the meantime.
            let mut again = 2 * path.names.len();
            loop {
                let want = PathWalkOptions {
                    follow: true,
                    allow_missing: true,
                    attributes: inherits,
                    ..PathWalkOptions::default()
                };
                let walked = self.walk(&WalkStart::root(), path.clone(), want, &what).await?;
                if walked.rest.is_empty() {
                    return if walked.inode.is_directory() {
                        Ok(walked.inode)
                    } else {
                        Err(ClientError::of(ShardError::Exists, what))
                    };
                }
                let missing = walked.rest.len();
                if missing > MKDIR_NAMES_MAX {
                    let why = format!(
                        "{missing} directories are missing, but at most {MKDIR_NAMES_MAX} can be created in one operation"
                    );
                    return Err(ClientError::refused(Refusal::TooDeep, why, what));
                }
                match self.mkdir_rest(walked, new, &what).await {
                    Err(error) if again > 0 && (error.is_exists() || error.is_not_found()) => again -= 1,
                    made => return made,
                }
            }
        })
    }

    /// Creates the directories that a walk found missing. Returns the last one.
    async fn mkdir_rest(
        &self,
        walked: WalkOutcome,
        new: MissingDirPermissions,
        what: &str,
    ) -> Result<InodeId> {
        let WalkOutcome { inode, rest: names, policies, attributes, .. } = walked;
        let above = match (new, attributes) {
            (MissingDirPermissions::Given(_), _) => Permissions::default(),
            (_, Some(found)) => Metadata::from_wire(inode, found)?.permissions(),
            (_, None) => self.stat_inode(inode).await?.permissions(),
        };
        let (last, more) = new.attributes(&above, true);
        if more.xattrs.is_empty() {
            let _claim = self.admit_directories(&policies, names.len(), what).await?;
            let on_the_way = Some(new.attributes(&above, false).0);
            let op = pb::MkdirPath { parent: inode.0, names, on_the_way, attributes: Some(last) };
            return self.mkdir_path(op, what).await;
        }
        // `MkdirPath` cannot set ACLs, so create the directories one by one.
        let mut parent = self.directory_with(inode, policies, what)?;
        for (index, name) in names.iter().enumerate() {
            let (attributes, more) = new.attributes(&above, index + 1 == names.len());
            let made = parent.new_directory(name, Some(attributes), more, false).await;
            parent.inode = made.map_err(|error| error.on(what))?.inode;
        }
        Ok(parent.inode)
    }

    /// Creates a chain of nested directories. Returns the last one.
    async fn mkdir_path(&self, op: pb::MkdirPath, what: &str) -> Result<InodeId> {
        let placing = self.placing(InodeId(op.parent)).await?;
        if placing == pb::Placing::Stays {
            let pb::MkdirPath { parent, names, on_the_way, attributes } = op.clone();
            let op = pb::LocalMkdir { parent, names, on_the_way, attributes, more: None };
            if let Some(made) = self.mkdir_single_shard(op, what).await? {
                return Ok(made.inode);
            }
        }
        let count = op.names.len();
        let reply = self.shared.crossdir_make(op, placing).await?;
        let made = reply.map_err(|error| ClientError::from_crossdir(&error, what))?.inodes;
        let last = made.last().filter(|_| made.len() == count);
        last.copied().map(InodeId).ok_or_else(|| ClientError::other_reply("mkdir"))
    }

    /// Removes an empty directory. Returns the instant of its removal.
    pub async fn rmdir(&self, path: impl AsRef<[u8]>) -> Result<Time> {
        let path = ParsedPath::parse(path.as_ref())?;
        let what = path.to_string();
        if path.names.is_empty() {
            return Err(ClientError::of(ShardError::IsRoot, what));
        }
        self.rmdir_from(&WalkStart::root(), path, &what).await
    }

    pub(crate) fn rmdir_from<'a>(
        &'a self,
        start: &'a WalkStart,
        path: ParsedPath,
        what: &'a str,
    ) -> BoxFuture<'a, Result<Time>> {
        Box::pin(async move {
            let name = path.names.last().cloned().unwrap_or_default();
            let mut again = true;
            loop {
                let walked = self.walk(start, path.clone(), PathWalkOptions::default(), what).await?;
                check_directory(walked.inode, &what)?;
                if has_object_lock(&walked.policies) {
                    self.check_may_remove(walked.inode, what).await?;
                }
                let parent = walked.directory.0;
                let name = name.clone();
                let target = walked.inode.0;
                let op = write_op::Op::LocalRmdir(pb::LocalRmdir { parent, name: name.clone(), target });
                let removed = match self.write_single_shard((walked.directory, walked.inode), op).await? {
                    Some(result) => done_at(result, &what),
                    None => {
                        let reply = self.shared.transact(pb::Rmdir { parent, name, target }, what).await;
                        reply.map(|reply| Time(reply.died_at))
                    }
                };
                if !is_changed(&removed) || !std::mem::take(&mut again) {
                    return removed;
                }
            }
        })
    }

    /// Waits until all metadata daemons of the shards support the requested feature. `would` describes, for
    /// the error message, what a leader of an earlier version would do.
    pub(crate) fn wait_for_upgrade<'a>(&'a self, would: &'a str, what: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            fn are_known(map: &pb::ClusterMapReply) -> Option<()> {
                (level::of_all(map, pb::StoreKind::StoreShard) >= LEVEL_PAST).then_some(())
            }
            let timeout = UPGRADE_TIMEOUT.min(self.shared.options.timeout);
            self.wait_for(timeout, are_known).await?.ok_or_else(|| {
                let reason = format_args!(
                    "a host running an older version would {would}; this works once all hosts are upgraded and running"
                );
                ClientError::refused(Refusal::Other, reason, what)
            })
        })
    }

    /// Removes a file or link. Its entry moves to the directory's deleted entries (the dead map).
    pub async fn unlink(&self, path: impl AsRef<[u8]>) -> Result<()> {
        let path = ParsedPath::parse(path.as_ref())?;
        let what = path.to_string();
        let (parent, name) = path.split().ok_or_else(|| ClientError::of(ShardError::IsDirectory, "/"))?;
        let want = PathWalkOptions { follow: true, ..PathWalkOptions::default() };
        let walked = self.walk(&WalkStart::root(), parent, want, &what).await?;
        check_directory(walked.inode, &what)?;
        let op = pb::Unlink { directory: walked.inode.0, name, expected: 0, ..Default::default() };
        done(self.shared.write_one(walked.inode, write_op::Op::Unlink(op)).await?, &what)
    }

    /// The target of a symbolic link.
    pub async fn read_link(&self, path: impl AsRef<[u8]>) -> Result<Bytes> {
        self.at(Time::ZERO).read_link(path).await
    }

    /// Returns the target of the symbolic link at which a path walk ended. The walk must have requested
    /// spans.
    pub(crate) async fn read_walked_link(&self, walked: WalkOutcome, what: &str) -> Result<Bytes> {
        if !walked.inode.is_symlink() {
            return Err(ClientError::refused(Refusal::Invalid, "not a symbolic link", what));
        }
        self.link_target(walked.inode, walked.spans, walked.all_spans).await.map_err(|error| error.on(what))
    }

    /// Like [`Client::read_link`], but by inode.
    pub async fn read_link_inode(&self, link: InodeId) -> Result<Bytes> {
        if !link.is_symlink() {
            let what = format_args!("inode {link}");
            return Err(ClientError::refused(Refusal::Invalid, "not a symbolic link", what));
        }
        self.link_target(link, Vec::new(), false).await
    }

    /// Returns the target of a link. Uses `spans` if they are complete, and otherwise fetches them.
    pub(crate) fn link_target(
        &self,
        link: InodeId,
        spans: Vec<pb::Span>,
        all: bool,
    ) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            let what = format!("inode {link}");
            let spans = if all { spans } else { self.span_page(link, 0).await?.spans };
            let size = spans.first().map_or(0, |span| u64::from(span.size));
            let spans = check_page(spans, 0, false, size, true).map_err(ClientError::protocol)?;
            match &spans[..] {
                [span] if size < PATH_BYTES_MAX as u64 => match &span.body {
                    Body::Inline(target) if crc32fast::hash(target) == span.crc => Ok(target.clone()),
                    _ => {
                        let what_is = "the target of the link".to_owned();
                        Err(ClientError::Corrupt { file: link, path: what, what: what_is })
                    }
                },
                _ => Err(ClientError::other_reply("symbolic link")),
            }
        })
    }

    /// Fetches a page of a file's spans, starting with the span that contains `offset`.
    pub(crate) async fn span_page(&self, file: InodeId, offset: u64) -> Result<pb::GetSpansReply> {
        let request =
            pb::GetSpans { file: file.0, offset, limit: 256, in_writing: false, knows_pieces: true };
        self.shared.ask_about(file, request).await
    }

    /// Changes mode, owner, times or extended attributes. A link at the end is not followed.
    pub async fn set_attributes(&self, path: impl AsRef<[u8]>, changes: AttributeChanges) -> Result<()> {
        let path = path.as_ref();
        let set = match self.set_attributes_inode(self.resolve(path).await?, changes.clone()).await {
            // The inode may have been a placeholder that its writer has since replaced, so resolve the path
            // again.
            Err(error) if error.is_not_found() => {
                self.set_attributes_inode(self.resolve(path).await?, changes).await
            }
            set => set,
        };
        set.map_err(|error| error.on(String::from_utf8_lossy(path).into_owned()))
    }

    /// Like [`Client::set_attributes`], but by inode.
    pub async fn set_attributes_inode(&self, inode: InodeId, changes: AttributeChanges) -> Result<()> {
        self.set_attributes_if(inode, changes, Vec::new(), Vec::new()).await
    }

    /// Like [`Client::set_attributes_inode`], but only if the inode has all the extended attributes in
    /// `with`, and no attribute in `without`.
    ///
    /// # Errors
    /// `NoAttribute`: one of `with` is missing. `Exists`: the inode has one of `without`.
    pub async fn set_attributes_if(
        &self,
        inode: InodeId,
        changes: AttributeChanges,
        with: Vec<Bytes>,
        without: Vec<Bytes>,
    ) -> Result<()> {
        if changes.set_xattrs.iter().any(|(name, _)| name == SPREAD)
            || changes.remove_xattrs.iter().any(|name| name == SPREAD)
        {
            self.shared.placings.lock().forget(inode);
        }
        let xattr = |(name, value)| pb::ExtendedAttribute { name, value };
        let op = pb::SetAttributes {
            inode: inode.0,
            mode: changes.mode,
            uid: changes.uid,
            gid: changes.gid,
            mtime: changes.mtime.map(|time| time.0),
            atime: changes.atime.map(|time| time.0),
            set_xattrs: changes.set_xattrs.into_iter().map(xattr).collect(),
            remove_xattrs: changes.remove_xattrs,
            with_xattrs: with,
            without_xattrs: without,
        };
        self.change(inode, write_op::Op::SetAttributes(op)).await
    }

    /// Returns a directory's own policies and its effective policies.
    pub async fn policies(&self, path: impl AsRef<[u8]>) -> Result<DirectoryPolicies> {
        let path = ParsedPath::parse(path.as_ref())?;
        let what = path.to_string();
        let want = PathWalkOptions { attributes: true, follow: true, ..PathWalkOptions::default() };
        let resolved = self.walk(&WalkStart::root(), path, want, &what).await?.resolved(self, &what)?;
        let own =
            resolved.metadata.policies.ok_or_else(|| ClientError::of(ShardError::NotDirectory, what))?;
        Ok(DirectoryPolicies { own, effective: resolved.policies })
    }

    /// Sets the policy of `kind` to the field of `value` for that kind. `None` unsets it, so that it is
    /// inherited again.
    pub async fn set_policy(
        &self,
        path: impl AsRef<[u8]>,
        kind: PolicyKind,
        value: Option<Policies>,
    ) -> Result<()> {
        if let Some(value) = &value {
            policy::validate(value).map_err(ClientError::Invalid)?;
        }
        let directory = self.directory(path).await?;
        self.set_policy_inode(directory.inode, kind, value).await.map_err(|error| error.on(&directory.text))
    }

    /// Sets the policy `share`: whether new files in a directory may share contents with others. Programs of
    /// 0.2.0 and earlier cannot read such files. `None` unsets it, so that it is inherited again. Only admins
    /// may do this, once all hosts are upgraded.
    pub async fn set_sharing(&self, path: impl AsRef<[u8]>, share: Option<bool>) -> Result<()> {
        let directory = self.directory(path).await?;
        self.set_sharing_inode(directory.inode, share).await.map_err(|error| error.on(&directory.text))
    }

    /// Changes the policies `cloud`, `local` and `spill`, which control when spans move to a bucket. Policies
    /// that have a value in `unset` are inherited again.
    pub async fn set_tiers(&self, path: impl AsRef<[u8]>, set: pb::Tiers, unset: pb::Tiers) -> Result<()> {
        let Directory { inode, text, .. } = self.directory(path).await?;
        if self.cluster_map().await?.level < eggs_proto::limits::LEVEL_TIERS {
            return Err(ClientError::Invalid(
                "buckets cannot be used until all hosts are upgraded".to_owned(),
            ));
        }
        let op =
            write_op::Op::SetTiers(pb::SetTiers { directory: inode.0, set: Some(set), unset: Some(unset) });
        self.change(inode, op).await.map_err(|error| error.on(&text))
    }

    pub(crate) async fn set_sharing_inode(&self, directory: InodeId, share: Option<bool>) -> Result<()> {
        // Check the feature level first, because a leader running 0.2.0 would only report an invalid request.
        if self.cluster_map().await?.level < eggs_proto::limits::LEVEL_LOANS {
            let why = "the `share` policy cannot be used until all hosts are upgraded";
            return Err(ClientError::Invalid(why.to_owned()));
        }
        self.change(directory, write_op::Op::SetSharing(pb::SetSharing { directory: directory.0, share }))
            .await
    }

    pub(crate) async fn set_policy_inode(
        &self,
        directory: InodeId,
        kind: PolicyKind,
        value: Option<Policies>,
    ) -> Result<()> {
        let op = pb::SetPolicy { directory: directory.0, kind: kind as i32, value };
        self.change(directory, write_op::Op::SetPolicy(op)).await
    }
}
