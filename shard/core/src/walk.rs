//! Resolves a path with one lookup per component, until it reaches a shard that this host does not lead.

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::limits::WALK_COMPONENTS_MAX;
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, Time, pb, policy};

use crate::cluster::Cluster;
use crate::context::{OpError, check_name};
use crate::edges::{Lookup, VisibleEdge, quoted, resolve};
use crate::{holds, past, read, removal, schema, trees};

/// Resolves the components of a walk and of its optional second walk. `views` provides the state of the
/// shards that this host leads, and `cluster` is this host's view of the cluster.
///
/// A walk ends at the first inode whose shard is not led here, and the caller continues from there. The
/// policies are always the current ones, even for a historical walk.
///
/// # Errors
/// The inner error refuses the request. The outer error means that the state cannot be read. If the second
/// walk is refused, its reply is omitted.
pub fn walk<'a, T: Table + ?Sized + 'a>(
    views: impl Fn(ShardId) -> Option<&'a T>,
    walk: &pb::Walk,
    cluster: &Cluster,
) -> Result<Result<pb::WalkReply, pb::Error>, TableError> {
    let mut answer = walk_one(&views, walk, cluster)?;
    // The instants must match, because `views` provides the shards that may be read at the first walk's
    // instant.
    let second = walk.second.as_deref().filter(|second| second.at == walk.at);
    if let (Ok(reply), Some(second)) = (&mut answer, second) {
        reply.second = walk_one(&views, second, cluster)?.ok().map(Box::new);
    }
    Ok(answer)
}

fn walk_one<'a, T: Table + ?Sized + 'a>(
    views: &dyn Fn(ShardId) -> Option<&'a T>,
    walk: &pb::Walk,
    cluster: &Cluster,
) -> Result<Result<pb::WalkReply, pb::Error>, TableError> {
    let start = InodeId(walk.start);
    if start.is_null() || start.kind().is_none() || walk.components.len() > WALK_COMPONENTS_MAX {
        return Ok(Err(ShardError::Malformed
            .with(format_args!("walk of {} components from {start}", walk.components.len()))));
    }
    let Some(mut view) = views(start.shard()).map(ByRef) else {
        return Ok(Err(ShardError::NotLeader.with(format_args!("shard {}", start.shard()))));
    };
    let mut reply = pb::WalkReply { inode: start.0, ..Default::default() };
    let at = Time(walk.at);
    if !at.is_unset() && read::is_gone(&view, start)? {
        // The walk came from a name on another shard, which does not know that the inode was purged.
        reply.stopped = Some(read::not_kept(format_args!("inode {start}"), at.next()));
        return Ok(Ok(reply));
    }
    let mut policies = pb::Policies::default();
    let mut directory = enter(&view, start, &mut policies)?;
    let mut led = true;
    for name in &walk.components {
        let here = InodeId(reply.inode);
        let seen = match next(&view, here, directory.as_ref(), name, walk) {
            Ok(seen) => seen,
            // 0.2.0 clients retry only if the whole request is refused.
            Err(OpError::Refused(error)) if error.held != 0 => return Ok(Err(error)),
            Err(OpError::Refused(error)) => {
                reply.stopped = Some(error);
                break;
            }
            Err(OpError::Failed(error)) => return Err(error),
        };
        let VisibleEdge { target, created_at, died_at, locked_by, version, key_state, .. } = seen;
        if locked_by != 0 {
            reply.locked_by = locked_by;
            break;
        }
        let there = views(target.shard()).map(ByRef);
        // The target was moved away from here, and then purged elsewhere.
        if let Some(there) = &there
            && !at.is_unset()
            && read::is_gone(there, target)?
        {
            reply.stopped = Some(read::not_kept(quoted(name), died_at.max(at.next())));
            break;
        }
        reply.consumed += 1;
        reply.inode = target.0;
        reply.directory = here.0;
        let latest_before = reply.moved_at.max(reply.created_at);
        reply.moved_at = if latest_before > created_at { latest_before } else { 0 };
        reply.created_at = created_at;
        reply.version = version;
        reply.key_state = key_state;
        let Some(there) = there else {
            led = false;
            break;
        };
        view = there;
        directory = enter(&view, target, &mut policies)?;
    }
    if led {
        describe(&view, walk, directory, cluster, &mut reply)?;
    }
    reply.policies = Some(policies);
    Ok(Ok(reply))
}

/// Reads a directory that the walk has reached, and merges its policies into `policies`.
fn enter(
    view: &dyn Table,
    inode: InodeId,
    policies: &mut pb::Policies,
) -> Result<Option<pb::DirectoryRow>, TableError> {
    if !inode.is_directory() {
        return Ok(None);
    }
    let row: Option<pb::DirectoryRow> = schema::get(view, &schema::directory_key(inode))?;
    if let Some(nearer) = row.as_ref().and_then(|row| row.policies.clone()) {
        *policies = policy::inherit(nearer, policies);
    }
    Ok(row)
}

/// Returns the directory entry for `name`, or the reason why the walk cannot continue. The entry is reported
/// as locked only if the lock belongs to a move whose outcome the caller does not know.
fn next(
    view: &dyn Table,
    here: InodeId,
    row: Option<&pb::DirectoryRow>,
    name: &[u8],
    walk: &pb::Walk,
) -> Result<VisibleEdge, OpError> {
    if !here.is_directory() {
        return Err(ShardError::NotDirectory.with(format_args!("inode {here}")).into());
    }
    check_name(name)?;
    let at = Time(walk.at);
    if let Some(row) = row.filter(|_| at.is_unset()) {
        holds::check(view, (here, row), walk.token)?;
    }
    let found = if row.is_some() { resolve(view, here, name, at)? } else { Lookup::Nothing };
    let mut edge = match found {
        Lookup::Edge(seen) => Some(seen),
        Lookup::Nothing | Lookup::Thinned => None,
    };
    if let Some(seen) = &mut edge
        && seen.locked_by != 0
    {
        if walk.not_moved.contains(&seen.locked_by) {
            seen.locked_by = 0;
        } else if let Some(known) = walk.exchanged.iter().find(|known| known.transaction == seen.locked_by) {
            let target = InodeId(known.target);
            if target.is_null() || target.kind().is_none() {
                return Err(ShardError::Malformed.with(format_args!("exchanged with {target}")).into());
            }
            let created_at = known.exchanged_at;
            *seen = VisibleEdge {
                target,
                created_at,
                died_at: Time::ZERO,
                locked_by: 0,
                is_hidden: false,
                version: None,
                key_state: None,
            };
        }
    }
    let edge = edge.filter(|seen| match seen.locked_by {
        0 => !seen.is_hidden,
        transaction => !walk.moved.contains(&transaction),
    });
    if let Some(edge) = edge {
        return Ok(edge);
    }
    let Some(row) = row else { return Err(ShardError::NotFound.with(quoted(name)).into()) };
    // The name may have existed at the requested instant and been removed from history since.
    if !removal::is_whole(view, here, row, at)? {
        return Err(read::not_kept(format_args!("directory {here}"), Time(row.whole_since)).into());
    }
    if found == Lookup::Thinned && !removal::is_known(view, here, row, at)? {
        return Err(read::not_kept(quoted(name), Time(row.removed_until)).into());
    }
    Err(ShardError::NotFound.with(quoted(name)).into())
}

/// Adds the attributes and spans of the inode where the walk ended to the reply.
fn describe(
    view: &dyn Table,
    walk: &pb::Walk,
    directory: Option<pb::DirectoryRow>,
    cluster: &Cluster,
    reply: &mut pb::WalkReply,
) -> Result<(), TableError> {
    let inode = InodeId(reply.inode);
    if let Some(row) = directory {
        if walk.at == 0 {
            reply.placing = trees::placing(view, inode, &row, cluster)?.into();
        }
        if walk.want_attributes {
            let at = Time(walk.at);
            reply.attributes = Some(past::at(view, read::of_directory(inode, row, at), at)?);
        }
        return Ok(());
    }
    // Always return the attributes of a hard link, because only they identify the file that it refers to.
    let want_attributes = walk.want_attributes || inode.is_link();
    if inode.is_directory() || !(want_attributes || walk.want_spans) {
        return Ok(());
    }
    let attributes = read::attributes(view, inode, Time(walk.at))?;
    if walk.want_spans
        && (walk.knows_links || !inode.is_link())
        && let Some(attributes) = &attributes
    {
        let first = read::first_contents(view, attributes)?;
        (reply.spans, reply.all_spans, reply.composed) = (first.spans, first.all_spans, first.composed);
    }
    if want_attributes {
        reply.attributes = attributes;
    }
    Ok(())
}
