//! Path resolution, with one request for each host along the path. Symbolic links are followed here.

use std::borrow::Cow;
use std::iter;
use std::time::Instant;

use bytes::Bytes;
use eggs_proto::limits::WALK_COMPONENTS_MAX;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb, policy};
use futures_util::future::{BoxFuture, try_join};

use crate::Client;
use crate::error::{ClientError, Refusal, Result};
use crate::names::locked::MoveOutcomes;
use crate::names::path::ParsedPath;
use crate::names::removals::PUBLISH_PAUSE;
use crate::types::{Metadata, Policies, Resolved};

/// Maximum number of symbolic links that are followed in one path, as on Linux.
const LINKS_MAX: usize = 40;

/// Options of a walk: how far to go and which data to return.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PathWalkOptions {
    pub at: Time,
    pub attributes: bool,
    pub spans: bool,
    /// Whether to follow a symbolic link in the last component too.
    pub follow: bool,
    /// If set, missing names are not an error, and the walk ends at the last directory that exists.
    pub allow_missing: bool,
    /// Allows the last component of a link's target to be missing too. Applies together with `allow_missing`
    /// and `follow`.
    pub last_may_be_missing: bool,
    /// Ends the walk without an error at an intermediate component that is a file. Applies together with
    /// `allow_missing`.
    pub stop_at_file: bool,
}

impl PathWalkOptions {
    /// Builds the request for `names`, or for as many of them as fit in one request.
    fn request(self, start: InodeId, names: &[Bytes]) -> pb::Walk {
        pb::Walk {
            start: start.0,
            components: names.iter().take(WALK_COMPONENTS_MAX).cloned().collect(),
            at: self.at.0,
            want_attributes: self.attributes || self.spans,
            want_spans: self.spans,
            knows_links: true,
            ..pb::Walk::default()
        }
    }
}

/// The arguments of [`Client::walk`].
type WalkArgs<'a> = (&'a WalkStart, ParsedPath, PathWalkOptions, &'a str);

/// The result of a walk.
#[derive(Debug, Default)]
pub(crate) struct WalkOutcome {
    pub inode: InodeId,
    /// The link inode that pointed to `inode`, if the last component is a hard link.
    pub link: Option<InodeId>,
    /// The directory that contains the last edge (directory entry), or null if no edge was traversed.
    pub directory: InodeId,
    pub created_at: Time,
    pub version: Option<pb::VersionState>,
    pub key_state: Option<pb::KeyState>,
    /// The latest `created_at` of all traversed directory entries.
    pub named_at: Time,
    pub attributes: Option<pb::Attributes>,
    pub spans: Vec<pb::Span>,
    pub all_spans: bool,
    pub composed: Option<pb::Composed>,
    /// The policies of the traversed directories, without the defaults. Nearer directories take precedence.
    pub policies: Policies,
    /// The components that do not exist, if [`PathWalkOptions::allow_missing`] is set.
    pub rest: Vec<Bytes>,
    /// The components from the start to the inode, with symbolic links resolved.
    pub names: Vec<Bytes>,
}

/// The starting point of a walk: a directory and the policies that it inherits.
#[derive(Debug, Clone)]
pub(crate) struct WalkStart {
    pub inode: InodeId,
    pub policies: Policies,
}

impl WalkStart {
    pub fn root() -> WalkStart {
        WalkStart::at(InodeId::ROOT)
    }

    /// Starts at `inode`, without inherited policies.
    pub fn at(inode: InodeId) -> WalkStart {
        WalkStart { inode, policies: Policies::default() }
    }
}

impl WalkOutcome {
    /// Returns the target of the last directory entry (edge), for requests that modify that entry. For a hard
    /// link, this is the link inode.
    pub fn target(&self) -> InodeId {
        self.link.unwrap_or(self.inode)
    }

    /// Advances from a hard link to the version that it points to. Returns false if the reply did not
    /// identify the version.
    fn pass_hard_link(&mut self) -> bool {
        let Some(pb::Attributes { inode, linked: Some(linked), .. }) = &mut self.attributes else {
            return false;
        };
        *inode = linked.version;
        self.link = Some(std::mem::replace(&mut self.inode, InodeId(*inode)));
        true
    }

    pub fn opened(self) -> pb::Opened {
        let WalkOutcome { attributes, spans, all_spans, composed, .. } = self;
        pb::Opened { attributes, spans, all_spans, composed, error: None }
    }

    pub fn resolved(self, client: &Client, what: &str) -> Result<Resolved> {
        let attributes = self.attributes.ok_or_else(|| ClientError::not_found(what))?;
        Ok(Resolved {
            inode: self.inode,
            directory: self.directory,
            created_at: self.created_at,
            metadata: Metadata::from_wire(self.inode, attributes)?,
            policies: client.with_defaults(self.policies),
        })
    }
}

impl Client {
    /// Resolves `path` from `start`. `what` is the human-readable path for error messages.
    pub(crate) fn walk<'a>(
        &'a self,
        start: &'a WalkStart,
        path: ParsedPath,
        want: PathWalkOptions,
        what: &'a str,
    ) -> BoxFuture<'a, Result<WalkOutcome>> {
        if path.names.len() < 2 || !want.at.is_unset() {
            return self.walk_on(start, path, want, what, None);
        }
        Box::pin(async move {
            let began = Instant::now();
            match self.walk_on(start, path.clone(), want, what, None).await {
                // The walk was slow enough for `publish` to have replaced and emptied a directory on the path
                // between two requests, so retry.
                Err(error) if error.is_not_found() && began.elapsed() >= PUBLISH_PAUSE => {
                    self.walk_on(start, path, want, what, None).await
                }
                walked => walked,
            }
        })
    }

    /// Resolves two paths. If they start on the same shard, the first request covers both.
    pub(crate) fn walk_both<'a>(
        &'a self,
        (start, path, want, what): WalkArgs<'a>,
        (other_start, other_path, other_want, other_what): WalkArgs<'a>,
    ) -> BoxFuture<'a, Result<(WalkOutcome, WalkOutcome)>> {
        Box::pin(async move {
            let mut first = None;
            let mut other_first = None;
            if start.inode.shard() == other_start.inode.shard() {
                let second = other_want.request(other_start.inode, &other_path.names);
                let second = Some(Box::new(second));
                let both = pb::Walk { second, ..want.request(start.inode, &path.names) };
                let answer = self.ask_to_walk(both).await?;
                let mut reply = answer.map_err(|error| ClientError::from_shard(&error, what))?;
                other_first = reply.second.take();
                first = Some(Box::new(reply));
            }
            let one = self.walk_on(start, path, want, what, first);
            let other = self.walk_on(other_start, other_path, other_want, other_what, other_first);
            try_join(one, other).await
        })
    }

    /// Performs a walk, continuing from the reply `first` if the first request was already sent.
    fn walk_on<'a>(
        &'a self,
        start: &'a WalkStart,
        path: ParsedPath,
        want: PathWalkOptions,
        what: &'a str,
        first: Option<Box<pb::WalkReply>>,
    ) -> BoxFuture<'a, Result<WalkOutcome>> {
        Box::pin(async move {
            let (mut start, mut path, mut first) = (Cow::Borrowed(start), path, first);
            // Number of trailing components that come from the caller's path, and not from a symbolic link's
            // target.
            let mut own = path.names.len();
            for _ in 0..=LINKS_MAX {
                let (walked, consumed) = self.walk_to_link(&start, &path, want, what, first.take()).await?;
                let at_end = consumed == path.names.len();
                let rest = path.names.split_off(consumed);
                if !walked.inode.is_symlink() || (at_end && !want.follow) {
                    // The link points to a name that does not exist, perhaps because the caller is about to
                    // create it.
                    if rest.len() > own && !(want.last_may_be_missing && rest.len() == 1) {
                        return Err(ClientError::not_found(what));
                    }
                    return Ok(WalkOutcome { rest, names: path.names, ..walked });
                }
                own = rest.len();
                let target = self.link_target(walked.inode, walked.spans, walked.all_spans).await?;
                if target.first() == Some(&b'/') {
                    start = Cow::Owned(WalkStart::root());
                    path.names.clear();
                } else {
                    path.names.pop();
                }
                for _ in 0..path.extend(&target) {
                    if start.inode != InodeId::ROOT {
                        start = Cow::Owned(self.parent_start(start.inode, want.at, what).await?);
                    }
                }
                path.names.extend(rest);
            }
            Err(ClientError::refused(Refusal::TooDeep, "too many levels of symbolic links", what))
        })
    }

    /// Returns the parent of `directory` as the start of a walk. Fails for a historical instant, because
    /// shards may no longer know the directory's parent at that time.
    async fn parent_start(&self, directory: InodeId, at: Time, what: &str) -> Result<WalkStart> {
        if !at.is_unset() {
            let reason = "in history, a link that leaves its directory needs the full path";
            return Err(ClientError::refused(Refusal::Invalid, reason, what));
        }
        let parent = self.stat_inode(directory).await?.parent.filter(|parent| !parent.is_null());
        Ok(self.directory_inode(parent.ok_or_else(|| ClientError::not_found(what))?).await?.start())
    }

    /// Walks to the end of the path or to the first symbolic link, and also returns the number of components
    /// consumed.
    pub(crate) async fn walk_to_link(
        &self,
        start: &WalkStart,
        path: &ParsedPath,
        want: PathWalkOptions,
        what: &str,
        mut first: Option<Box<pb::WalkReply>>,
    ) -> Result<(WalkOutcome, usize)> {
        let mut walked =
            WalkOutcome { inode: start.inode, policies: start.policies.clone(), ..WalkOutcome::default() };
        let mut consumed = 0;
        let mut moves = MoveOutcomes::new(self, want.at);
        // Each iteration ends the loop or makes progress: it resolves at least one name, learns the outcome
        // of a move, or fetches the attributes of the last component.
        loop {
            let names = &path.names[consumed..];
            let reply = match first.take() {
                Some(reply) => *reply,
                None => self
                    .walk_once(walked.inode, names, want, &moves)
                    .await?
                    .map_err(|error| ClientError::from_shard(&error, what))?,
            };
            let step = reply.consumed as usize;
            let stays = reply.inode == walked.inode.0;
            if step > names.len().min(WALK_COMPONENTS_MAX) || (step == 0 && !stays) {
                return Err(ClientError::other_reply("walk"));
            }
            consumed += step;
            let asked_at = walked.inode;
            walked.inode = InodeId(reply.inode);
            if step > 0 {
                (walked.directory, walked.created_at) = (InodeId(reply.directory), Time(reply.created_at));
                walked.version = reply.version;
                walked.key_state = reply.key_state;
                walked.named_at = walked.named_at.max(Time(reply.created_at.max(reply.moved_at)));
            }
            walked.policies = policy::inherit(reply.policies.unwrap_or_default(), &walked.policies);
            (walked.attributes, walked.spans) = (reply.attributes, reply.spans);
            (walked.all_spans, walked.composed) = (reply.all_spans, reply.composed);
            if reply.locked_by != 0 {
                moves.fate(self, reply.locked_by).await?;
                continue;
            }
            if walked.inode.is_link() && !walked.pass_hard_link() {
                match (asked_at == walked.inode, want.at.is_unset()) {
                    (false, _) => continue,
                    (true, true) => return Err(ClientError::not_found(what)),
                    (true, false) => return Err(ClientError::collected(0, what)),
                }
            }
            if walked.inode.is_symlink() && (consumed < path.names.len() || want.follow) {
                return Ok((walked, consumed));
            }
            if let Some(error) = reply.stopped {
                let missing = error.code == ShardError::NotFound.code() && walked.inode.is_directory();
                if want.allow_missing && (missing || (want.stop_at_file && !walked.inode.is_directory())) {
                    return Ok((walked, consumed));
                }
                return Err(ClientError::from_shard(&error, what));
            }
            if consumed == path.names.len() {
                let described = walked.attributes.is_some() || !(want.attributes || want.spans);
                // The inode's own shard was asked and has no attributes, so the inode no longer exists.
                if !described && asked_at == walked.inode && !want.at.is_unset() {
                    // The name existed at that instant, but its target has since been purged.
                    return Err(ClientError::collected(0, what));
                }
                if described || asked_at == walked.inode {
                    return Ok((walked, consumed));
                }
            } else if step == 0 && asked_at == walked.inode {
                return Err(ClientError::other_reply("walk"));
            }
        }
    }

    pub(crate) async fn walk_once(
        &self,
        start: InodeId,
        names: &[Bytes],
        want: PathWalkOptions,
        moves: &MoveOutcomes,
    ) -> Result<Result<pb::WalkReply, pb::Error>> {
        let walk = pb::Walk {
            moved: moves.moved.clone(),
            not_moved: moves.not_moved.clone(),
            exchanged: moves.exchanged.clone(),
            ..want.request(start, names)
        };
        self.ask_to_walk(walk).await
    }

    async fn ask_to_walk(&self, walk: pb::Walk) -> Result<Result<pb::WalkReply, pb::Error>> {
        let answer = self.shared.shard_read(InodeId(walk.start).shard(), walk).await?;
        for reply in answer.iter().flat_map(|reply| iter::once(reply).chain(reply.second.as_deref())) {
            self.shared.placings.lock().learn(InodeId(reply.inode), reply.placing());
        }
        Ok(answer)
    }
}
