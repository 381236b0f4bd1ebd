//! Admission checks that the coordinator's host applies to every request, regardless of the coordinator's
//! state.

use bytes::Bytes;
use eggs_proto::access::Caller;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::pb::crossdir_request::Op;
use eggs_proto::{ClusterId, CrossdirError, GroupId, ServiceError, Time, pb};

/// A request that passed the admission checks.
#[derive(Debug)]
pub struct Admitted {
    pub header: pb::RequestHeader,
    pub op: Op,
    /// The placement policy for new directories, as reported by the parent's shard.
    pub placing: pb::Placing,
}

/// Checks a request from `caller`. `cluster` is the host's cluster, once the host has joined one. `observe`
/// feeds the caller's time into the host's clock, and returns false if that time is implausibly far ahead.
///
/// # Errors
/// Returns the error to send to the caller if the request is refused.
pub fn admit(
    request: pb::CrossdirRequest,
    cluster: Option<ClusterId>,
    observe: impl FnOnce(Time) -> bool,
    caller: &Caller,
    is_secret: impl FnOnce(&Bytes) -> bool,
) -> Result<Admitted, pb::Error> {
    let placing = request.placing();
    let header = request.header.ok_or_else(|| CrossdirError::Malformed.with("a request without header"))?;
    if header.version != PROTOCOL_VERSION {
        let versions = format!("version {} (this host speaks {PROTOCOL_VERSION})", header.version);
        return Err(CrossdirError::UnsupportedVersion.with(versions));
    }
    let Some(cluster) = cluster else {
        return Err(CrossdirError::Busy.with("the coordinator has not joined the cluster yet"));
    };
    if header.cluster_id != cluster.0[..] {
        return Err(CrossdirError::WrongCluster.with(format_args!("this is cluster {cluster}")));
    }
    // Advance the clock to the cutoff time (cut) of a log read, because anything that this metadata daemon
    // proposes afterwards must have a later time (BK-1).
    let cut = if let Some(Op::ReadLog(op)) = &request.op { op.cut } else { 0 };
    if !observe(Time(header.time.max(cut))) {
        return Err(CrossdirError::ClockAhead.bare());
    }
    let op = request.op.ok_or_else(|| CrossdirError::Malformed.with("a request without operation"))?;
    let needs = op.needs();
    // A grant is not enough for the transaction list or the log, because both contain names from all
    // directories.
    let may_by_grant =
        caller.has_grant(needs.role) && !matches!(op, Op::ListTransactions(_) | Op::ReadLog(_));
    if !caller.may(needs, false) && !may_by_grant && !is_secret(&header.secret) {
        return Err(caller.refusal(CrossdirError::Unauthorized.bare(), op.purpose(), needs));
    }
    if let Op::ReadLog(op) = &op {
        op.check(GroupId::CROSSDIR).map_err(|why| CrossdirError::Malformed.with(why))?;
    }
    Ok(Admitted { header, op, placing })
}

/// Returns the name of an operation, for metrics and the audit log.
pub fn operation(op: &Op) -> &'static str {
    match op {
        Op::Mkdir(_) => "mkdir",
        Op::Rmdir(_) => "rmdir",
        Op::Move(_) => "move",
        Op::MkdirPath(_) => "mkdir_path",
        Op::Exchange(_) => "exchange",
        Op::UndeleteInode(_) => "undelete_inode",
        Op::PurgeInode(_) => "purge_inode",
        Op::ListTransactions(_) => "list_transactions",
        Op::ResolveMove(_) => "resolve_move",
        Op::ReadLog(_) => "read_log",
    }
}
