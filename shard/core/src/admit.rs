//! Admission checks that a shard's host applies to requests, independent of the shard's state.

use bytes::Bytes;
use eggs_proto::access::Caller;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{ClusterId, ServiceError, ShardError, ShardId, Time, pb};

/// A request that has passed the admission checks.
#[derive(Debug)]
pub struct Admitted {
    pub header: pb::RequestHeader,
    pub shard: ShardId,
    pub op: Op,
    /// The caller has the cluster secret, or is a daemon.
    pub authorized: bool,
}

/// Checks a request from `caller`. `cluster` is the host's cluster, once it has joined one. `observe` records
/// the caller's time, and returns false if that time is implausibly far ahead.
///
/// # Errors
/// Returns the reply to send for a refused request.
pub fn admit(
    request: pb::ShardRequest,
    cluster: Option<ClusterId>,
    observe: impl FnOnce(Time) -> bool,
    caller: &Caller,
    is_secret: impl FnOnce(&Bytes) -> bool,
) -> Result<Admitted, pb::Error> {
    let header = request.header.ok_or_else(|| ShardError::Malformed.with("a request without header"))?;
    if header.version != PROTOCOL_VERSION {
        let versions = format!("version {} (this host speaks {PROTOCOL_VERSION})", header.version);
        return Err(ShardError::UnsupportedVersion.with(versions));
    }
    let Some(cluster) = cluster else {
        return Err(ShardError::Busy.with("the shards have not joined the cluster yet"));
    };
    if header.cluster_id != cluster.0[..] {
        return Err(ShardError::WrongCluster.with(format_args!("this is cluster {cluster}")));
    }
    // Anything that this host proposes after a backup has read the log must be later than the backup's
    // instant (its cut) (BK-1).
    let cut = if let Some(Op::ReadLog(op)) = &request.op { op.cut } else { 0 };
    if !observe(Time(header.time.max(cut))) {
        return Err(ShardError::ClockAhead.bare());
    }
    let shard = ShardId::try_from(request.shard)
        .map_err(|shard| ShardError::Malformed.with(format_args!("shard {shard}")))?;
    let op = request.op.ok_or_else(|| ShardError::Malformed.with("a request without operation"))?;
    let needs = op.needs();
    let authorized = is_secret(&header.secret) || caller.is_daemon();
    let may_by_grant = caller.has_grant(needs.role) && op.is_open_to_grants();
    if !caller.may(needs, authorized) && !may_by_grant {
        return Err(caller.refusal(ShardError::Unauthorized.bare(), op.purpose(), needs));
    }
    if let Op::ReadLog(op) = &op {
        op.check(shard.into()).map_err(|why| ShardError::Malformed.with(why))?;
    }
    Ok(Admitted { header, shard, op, authorized })
}

#[cfg(test)]
mod tests {
    use eggs_proto::access::Role;
    use eggs_proto::pb::write_op::Op as WriteOp;

    use super::*;

    const CLUSTER: ClusterId = ClusterId([1; 16]);
    const LATEST_ACCEPTED: Time = Time(1000);

    fn ask(op: Op, caller: &Caller, secret: &'static [u8]) -> Result<bool, pb::Error> {
        let header = pb::RequestHeader {
            version: PROTOCOL_VERSION,
            cluster_id: CLUSTER.0.to_vec().into(),
            secret: Bytes::from_static(secret),
            ..Default::default()
        };
        let request = pb::ShardRequest { header: Some(header), shard: 1, op: Some(op), share: None };
        let admitted =
            admit(request, Some(CLUSTER), |time| time <= LATEST_ACCEPTED, caller, |shown| shown == "secret");
        admitted.map(|admitted| admitted.authorized)
    }

    fn write(op: WriteOp) -> Op {
        Op::Write(pb::Write { ops: vec![pb::WriteOp { op: Some(op) }], ..Default::default() })
    }

    #[test]
    fn reading_the_log_requires_a_daemon_the_right_shard_and_a_plausible_time() {
        let read = |groups: &[u32], cut| {
            let groups = groups.iter().map(|&group| pb::LogCursor { group, ..Default::default() }).collect();
            Op::ReadLog(pb::ReadLog { groups, cut, ..Default::default() })
        };
        let daemon = Caller::known("ann", Role::Daemon);
        let admin = Caller::known("ann", Role::Admin);
        assert_eq!(ask(read(&[1, 2], LATEST_ACCEPTED.0), &daemon, b""), Ok(true));
        for (op, caller, error) in [
            (read(&[1], 0), &admin, ShardError::Unauthorized),
            (read(&[1], 0), &Caller::Anybody, ShardError::Unauthorized),
            (read(&[1], LATEST_ACCEPTED.next().0), &daemon, ShardError::ClockAhead),
            (read(&[2, 1], 0), &daemon, ShardError::Malformed),
            (read(&[], 0), &daemon, ShardError::Malformed),
            (read(&[1; 257], 0), &daemon, ShardError::Malformed),
        ] {
            assert_eq!(ask(op.clone(), caller, b"").unwrap_err().code, error.code(), "{op:?}");
        }
    }

    /// WI-9: a request that is refused here is never proposed.
    #[test]
    fn closed_cluster_requires_role_and_open_cluster_requires_secret() {
        let known = |role| Caller::known("ann", role);
        let purge = || write(WriteOp::Purge(pb::Purge::default()));
        let collect = || write(WriteOp::Collect(pb::Collect::default()));
        assert_eq!(ask(purge(), &Caller::Anybody, b""), Ok(false));
        assert_eq!(ask(collect(), &Caller::Anybody, b""), Err(ShardError::Unauthorized.bare()));
        assert_eq!(ask(collect(), &Caller::Anybody, b"secret"), Ok(true));

        assert_eq!(ask(purge(), &known(Role::Admin), b""), Ok(false));
        assert_eq!(ask(collect(), &known(Role::Daemon), b""), Ok(true));
        assert_eq!(ask(collect(), &known(Role::Stranger), b"secret"), Ok(true));
        let refused = ask(purge(), &known(Role::Writer), b"").unwrap_err();
        assert_eq!(refused.code, ShardError::Unauthorized.code());
        assert_eq!(refused.message, "permission denied: purging needs the role admin, and ann is a writer");
    }
}
