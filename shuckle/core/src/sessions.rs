//! Sessions, which give a retried request its original reply (RG-31).
//!
//! The registry uses the sessions of its consensus group, as shards do (ADR 0008). Heartbeats have no
//! session, because each one describes the current state.

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::limits::LEVEL_PLACEHOLDERS;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{SessionId, pb};

use crate::schema;

/// The session and sequence number that the sender assigned to a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteId {
    pub session: SessionId,
    pub sequence: u64,
}

impl WriteId {
    /// The id of a request whose reply is not remembered.
    pub const NONE: WriteId = WriteId { session: SessionId(0), sequence: 0 };

    /// Returns the id from the header if the operation is a write, and `NONE` otherwise.
    pub(crate) fn of(header: &pb::RequestHeader, op: &Op) -> WriteId {
        if header.session != 0 && is_write(op) {
            WriteId { session: SessionId(header.session), sequence: header.sequence }
        } else {
            WriteId::NONE
        }
    }

    /// Returns the id under which the log remembers the reply to `op`. No replies are remembered below
    /// feature level 3.
    ///
    /// The reply to a `Join` reveals the cluster secret, and a retry is answered without checking its
    /// operation. The session in the log is therefore a hash, keyed with `secret`, that also covers the
    /// invitation. Only the same `Join` finds that reply, and only under the same secret (RG-27).
    ///
    /// # Errors
    /// If the table fails.
    pub fn in_log<T: Table + ?Sized>(self, view: &T, op: &Op, secret: &[u8]) -> Result<WriteId, TableError> {
        let view: &dyn Table = &ByRef(view);
        if self == WriteId::NONE || schema::meta(view)?.is_none_or(|meta| meta.level < LEVEL_PLACEHOLDERS) {
            return Ok(WriteId::NONE);
        }
        let mut hasher = blake3::Hasher::new_keyed(&blake3::derive_key("eggsfs registry sessions", secret));
        hasher.update(&self.session.0.to_le_bytes());
        if let Op::Join(join) = op {
            hasher.update(b"join").update(&join.number);
        }
        let mut session = [0; 8];
        hasher.finalize_xof().fill(&mut session);
        Ok(WriteId { session: SessionId(u64::from_le_bytes(session).max(1)), ..self })
    }
}

/// Returns whether the operation changes rows on behalf of its sender. The match has no wildcard, so that
/// every new operation must be listed here.
pub fn is_write(op: &Op) -> bool {
    match op {
        Op::SetFlags(_)
        | Op::SetReplicas(_)
        | Op::DrainHost(_)
        | Op::PutJob(_)
        | Op::ForgetBlockServices(_)
        | Op::PutPin(_)
        | Op::DeletePin(_)
        | Op::PauseCollection(_)
        | Op::AddUser(_)
        | Op::RemoveUser(_)
        | Op::SetRole(_)
        | Op::SetGrant(_)
        | Op::FinishArea(_)
        | Op::ChangeHandover(_)
        | Op::AddAccessKey(_)
        | Op::RemoveAccessKey(_)
        | Op::Invite(_)
        | Op::Join(_)
        | Op::ChangeExport(_)
        | Op::NoteChange(_)
        | Op::ChangeBackups(_)
        | Op::RenewUser(_)
        | Op::RaiseReplicas(_)
        | Op::SetLosses(_)
        | Op::ScrubDisks(_)
        | Op::SetUser(_)
        | Op::ChangeUserGroup(_)
        | Op::AddShareLink(_)
        | Op::RemoveShareLink(_)
        | Op::Close(_) => true,
        Op::Hello(_)
        | Op::TakeCredit(_)
        | Op::PassOf(_)
        | Op::ListUserGroups(_)
        | Op::ListShareLinks(_)
        | Op::OpenShareLink(_)
        | Op::Map(_)
        | Op::ReportBlocks(_)
        | Op::RegisterStore(_)
        | Op::RegisterBlockServices(_)
        | Op::RegisterJanitor(_)
        | Op::ListBadBlocks(_)
        | Op::ListPins(_)
        | Op::CheckPurge(_)
        | Op::AllowLock(_)
        | Op::AllowMove(_)
        | Op::RegisterMount(_)
        | Op::ListMounts(_)
        | Op::GetPass(_)
        | Op::ListCaches(_)
        | Op::ListExports(_)
        | Op::Whoami(_)
        | Op::ListGrants(_)
        | Op::ListAreas(_)
        | Op::FindSettings(_)
        | Op::ListHandovers(_)
        | Op::ListAccessKeys(_)
        | Op::GetAccessKey(_)
        | Op::ReportActivity(_)
        | Op::ListActivity(_)
        | Op::ReadSamples(_)
        | Op::ListEvents(_)
        | Op::ListProblems(_)
        | Op::ListAudit(_)
        | Op::ReadRegistry(_)
        | Op::ListUsers(_) => false,
    }
}
