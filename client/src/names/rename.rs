//! Atomic moves and exchanges of names.

use bytes::Bytes;
use eggs_proto::pb::write_op;
use eggs_proto::{InodeId, ShardError, pb};
use futures_util::future::BoxFuture;

use crate::connection::link_count::mark;
use crate::error::{ClientError, Refusal, Result};
use crate::names::by_path::{check_directory, check_name, is_changed, link_reply, optional};
use crate::names::locked_keys::DepartingEntry;
use crate::names::path::ParsedPath;
use crate::names::walk::{PathWalkOptions, WalkOutcome, WalkStart};
use crate::types::{Moved, Replace};
use crate::{Client, Directory};

/// # Moving
impl Client {
    /// Moves a file, link or directory to exactly `to`. Returns the inode that was replaced, if any.
    ///
    /// # Errors
    /// [`ClientError::is_object_locked`] if the source is a locked file, or a directory below the policy
    /// `object-lock` that has or had entries.
    pub async fn rename(
        &self,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        replace: Replace,
    ) -> Result<Option<InodeId>> {
        let from = ParsedPath::parse(from.as_ref())?;
        let to = ParsedPath::parse(to.as_ref())?;
        let is_root = || ClientError::of(ShardError::IsRoot, "/");
        let from_text = from.to_string();
        let to_text = to.to_string();
        let old_name = from.names.last().cloned().ok_or_else(is_root)?;
        let (parent, new_name) = to.split().ok_or_else(is_root)?;
        check_name(&new_name, &to_text)?;
        let words = RenamePaths { from: &from_text, to: &to_text };
        let new = (NewParent::At(parent), new_name);
        let moved = self.rename_from(&WalkStart::root(), (from, old_name, None), new, replace, words).await?;
        Ok(moved.replaced)
    }

    /// Moves the entry at the path `from` to `new_name` in `parent`. If `known` is set, `from` is a single
    /// name in the start directory and `known` is its inode, which saves the initial lookup.
    pub(crate) fn rename_from<'a>(
        &'a self,
        start: &'a WalkStart,
        (from, old_name, mut known): (ParsedPath, Bytes, Option<InodeId>),
        (parent, new_name): (NewParent, Bytes),
        replace: Replace,
        words: RenamePaths<'a>,
    ) -> BoxFuture<'a, Result<Moved>> {
        Box::pin(async move {
            // Allow an extra retry if the inode was passed in: it may be wrong, and the lookup that follows
            // may itself be stale by the time of the move.
            let mut more_tries = 1 + u8::from(known.is_some());
            loop {
                let from = from.clone();
                let want = PathWalkOptions::default();
                let (old, new) = match (&parent, known.take()) {
                    (NewParent::Is(new), Some(inode)) => {
                        let directory = start.inode;
                        let policies = start.policies.clone();
                        (WalkOutcome { inode, directory, policies, ..WalkOutcome::default() }, new.start())
                    }
                    (NewParent::Is(new), None) => {
                        (self.walk(start, from, want, words.from).await?, new.start())
                    }
                    (NewParent::At(path), _) => {
                        // Unless it requests the directory's attributes, a walk may end before it has seen
                        // the directory's own quota.
                        let attributes = from.names.split_last().is_none_or(|(_, above)| above != path.names);
                        let root = WalkStart::root();
                        let new = (
                            &root,
                            path.clone(),
                            PathWalkOptions { follow: true, attributes, ..want },
                            words.to,
                        );
                        let (old, new) = self.walk_both((start, from, want, words.from), new).await?;
                        (old, WalkStart { inode: new.inode, policies: new.policies })
                    }
                };
                let old_directory = old.directory;
                let target = old.target();
                let new_directory = new.inode;
                check_directory(new_directory, &words.to)?;
                self.check_may_move(leaving(&old, &old_name), words.from).await?;
                self.check_expiry_stays(leaving(&old, &old_name), (new_directory, &new_name), words.from)
                    .await?;
                if old_directory == new_directory {
                    return self.rename_within(new_directory, old_name, new_name, replace, words).await;
                }
                let to = (new_directory, &new_name[..], &new.policies);
                let _claim = self.admit_move((old.inode, &old.policies), to, words.to).await?;
                let op = pb::Move {
                    old_directory: old_directory.0,
                    old_name: old_name.clone(),
                    target: target.0,
                    new_directory: new_directory.0,
                    new_name: new_name.clone(),
                    replace: replace.to_wire(),
                    replaced_directory: 0,
                };
                let moved = if !target.is_directory()
                    && let Some(result) =
                        self.write_single_shard((old_directory, new_directory), local_move(&op)).await?
                {
                    moved(result, words)
                } else {
                    let reply = self
                        .shared
                        .transact(op, words.from)
                        .await
                        .map_err(|error| words.attribute_error(error));
                    reply.map(|reply| Moved { replaced: optional(reply.replaced), at: None })
                };
                if let Ok(Moved { replaced: Some(replaced), at: None }) = moved {
                    self.shared
                        .mark_links(
                            new_directory.shard(),
                            vec![mark(replaced.0, false, self.shared.latest_server_time().0)],
                        )
                        .await;
                }
                if more_tries == 0 || !is_changed(&moved) {
                    return moved;
                }
                more_tries -= 1;
            }
        })
    }

    /// Atomically exchanges the targets of two paths, which may be any mix of files, links and directories.
    /// Both must exist, and neither may be an ancestor of the other.
    pub async fn exchange(&self, one: impl AsRef<[u8]>, other: impl AsRef<[u8]>) -> Result<()> {
        self.exchange_if(one.as_ref(), other.as_ref(), None).await
    }

    /// Like [`Client::exchange`], but only if the two paths still resolve to the `expected` inodes.
    ///
    /// # Errors
    /// - `Changed` if one of the paths now resolves to another inode.
    /// - `Other` if the names are in the same directory and a host runs an earlier version, which would
    ///   exchange them regardless of their targets.
    pub async fn exchange_expected(
        &self,
        one: impl AsRef<[u8]>,
        other: impl AsRef<[u8]>,
        expected: (InodeId, InodeId),
    ) -> Result<()> {
        self.exchange_if(one.as_ref(), other.as_ref(), Some(expected)).await
    }

    async fn exchange_if(
        &self,
        one: &[u8],
        other: &[u8],
        expected: Option<(InodeId, InodeId)>,
    ) -> Result<()> {
        let one = ParsedPath::parse(one)?;
        let other = ParsedPath::parse(other)?;
        let root = WalkStart::root();
        let one_text = one.to_string();
        let other_text = other.to_string();
        self.exchange_from((&root, one, &one_text[..]), (&root, other, &other_text[..]), expected).await
    }

    /// Exchanges the targets of two paths, each resolved from its own start directory.
    pub(crate) fn exchange_from<'a>(
        &'a self,
        (start, one, one_text): (&'a WalkStart, ParsedPath, &'a str),
        (other_start, other, other_text): (&'a WalkStart, ParsedPath, &'a str),
        expected: Option<(InodeId, InodeId)>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let is_root = || ClientError::of(ShardError::IsRoot, "/");
            let name = one.names.last().cloned().ok_or_else(is_root)?;
            let other_name = other.names.last().cloned().ok_or_else(is_root)?;
            let what = format!("{one_text} <-> {other_text}");
            let mut again = true;
            loop {
                let first = (start, one.clone(), PathWalkOptions::default(), one_text);
                let second = (other_start, other.clone(), PathWalkOptions::default(), other_text);
                let (first, second) = self.walk_both(first, second).await?;
                if expected.is_some_and(|expected| expected != (first.inode, second.inode)) {
                    return Err(ClientError::of(ShardError::Changed, what));
                }
                self.check_may_move(leaving(&first, &name), one_text).await?;
                self.check_may_move(leaving(&second, &other_name), other_text).await?;
                // Skip the check of expiry policies for `publish`, which passes the expected inodes and has
                // already transferred the policies to the new directory.
                if expected.is_none() {
                    self.check_expiry_stays(
                        leaving(&first, &name),
                        (second.directory, &other_name),
                        one_text,
                    )
                    .await?;
                    self.check_expiry_stays(
                        leaving(&second, &other_name),
                        (first.directory, &name),
                        other_text,
                    )
                    .await?;
                }
                if first.directory == second.directory {
                    if expected.is_some() {
                        self.wait_for_upgrade(
                            "exchange the names regardless of their current targets",
                            &what,
                        )
                        .await?;
                    }
                    let (target, other_target) =
                        expected.map_or((0, 0), |_| (first.target().0, second.target().0));
                    let op =
                        pb::Exchange { directory: first.directory.0, name, other_name, target, other_target };
                    let result = self.shared.write_one(first.directory, write_op::Op::Exchange(op)).await?;
                    return link_reply(result, &what).map(drop);
                }
                let here = (first.inode, &first.policies);
                let there = (second.inode, &second.policies);
                let _claim_there = self.admit_exchange(here, there, other_text).await?;
                let _claim_here = self.admit_exchange(there, here, one_text).await?;
                let op = pb::ExchangeAcross {
                    directory: first.directory.0,
                    name: name.clone(),
                    target: first.target().0,
                    other_directory: second.directory.0,
                    other_name: other_name.clone(),
                    other_target: second.target().0,
                };
                let are_files = !first.inode.is_directory() && !second.inode.is_directory();
                let exchanged = if first.target() == second.target() {
                    // The inode was moved from one path to the other between the two lookups.
                    Err(ClientError::of(ShardError::Changed, &what))
                } else if are_files
                    && let Some(result) = self
                        .write_single_shard((first.directory, second.directory), local_exchange(&op))
                        .await?
                {
                    link_reply(result, &what).map(drop)
                } else {
                    self.shared.transact(op, &what).await.map(drop)
                };
                if !is_changed(&exchanged) || !std::mem::take(&mut again) {
                    return exchanged;
                }
            }
        })
    }

    pub(crate) async fn rename_within(
        &self,
        directory: InodeId,
        old_name: Bytes,
        new_name: Bytes,
        replace: Replace,
        words: RenamePaths<'_>,
    ) -> Result<Moved> {
        let op = pb::Rename { directory: directory.0, old_name, new_name, replace: replace.to_wire() };
        moved(self.shared.write_one(directory, write_op::Op::Rename(op)).await?, words)
    }
}

fn leaving<'a>(walked: &'a WalkOutcome, name: &'a [u8]) -> DepartingEntry<'a> {
    DepartingEntry { parent: walked.directory, name, inode: walked.inode, policies: &walked.policies }
}

/// Converts the reply to a move that a shard performed without the coordinator.
fn moved(result: pb::WriteResult, words: RenamePaths<'_>) -> Result<Moved> {
    let (reply, at) = link_reply(result, &words.from).map_err(|error| words.attribute_error(error))?;
    Ok(Moved { replaced: optional(reply.replaced), at: Some(at) })
}

fn local_move(op: &pb::Move) -> write_op::Op {
    let pb::Move { old_directory, old_name, target, new_directory, new_name, replace, .. } = op.clone();
    let op = pb::LocalMove { old_directory, old_name, target, new_directory, new_name, replace };
    write_op::Op::LocalMove(op)
}

fn local_exchange(op: &pb::ExchangeAcross) -> write_op::Op {
    let op = op.clone();
    write_op::Op::LocalExchange(pb::LocalExchange {
        directory: op.directory,
        name: op.name,
        target: op.target,
        other_directory: op.other_directory,
        other_name: op.other_name,
        other_target: op.other_target,
    })
}

/// The destination directory of a move.
pub(crate) enum NewParent {
    Is(Directory),
    At(ParsedPath),
}

/// The source and destination paths of a move, used to attribute an error to the right path.
#[derive(Clone, Copy)]
pub(crate) struct RenamePaths<'a> {
    pub from: &'a str,
    pub to: &'a str,
}

impl RenamePaths<'_> {
    /// Attaches the right path to `error`, which was created with the source path.
    fn attribute_error(&self, error: ClientError) -> ClientError {
        match error.refusal() {
            // The parent directories were checked earlier, so these errors are about the new name.
            Some(
                Refusal::Exists
                | Refusal::NotDirectory
                | Refusal::IsDirectory
                | Refusal::InvalidName
                | Refusal::NameTooLong,
            ) => error.on(self.to),
            Some(Refusal::Loop) => error.on(format_args!("{} -> {}", self.from, self.to)),
            _ => error,
        }
    }
}
