//! Read authorization for callers whose access is limited to certain directory trees (by grants). They may
//! read only the blocks for which a shard has issued them read tickets (AR-2, ADR 0055).

use axum::http::Extensions;
use eggs_daemon::audit;
use eggs_daemon::server::caller_of;
use eggs_proto::access::{Caller, Role};
use eggs_proto::{BlockError, ServiceError, pb, ticket};

/// The caller of a request, and the key that verifies the caller's tickets, which authorize reading specific
/// blocks.
#[derive(Debug, Clone)]
pub(crate) struct Tickets {
    caller: Caller,
    key: Option<ticket::Key>,
}

impl Tickets {
    pub fn of(extensions: &Extensions) -> Tickets {
        Tickets { caller: caller_of(extensions), key: extensions.get().copied() }
    }

    /// Returns the error for the whole request, unless the caller may read all of `blocks`. The error does
    /// not reveal whether the blocks exist.
    pub fn refusal(
        &self,
        call: &str,
        header: Option<&pb::RequestHeader>,
        mut blocks: impl Iterator<Item = u64>,
    ) -> Option<pb::Error> {
        if self.caller.role_in(&[]) >= Role::Reader {
            return None;
        }
        let accept = |(key, header): (ticket::Key, &pb::RequestHeader)| {
            key.office(&self.caller).accept(pb::TicketKind::TicketBlock, &header.tickets)
        };
        let good = self.key.zip(header).map(accept).unwrap_or_default();
        let block = blocks.find(|block| good.binary_search(block).is_err())?;
        audit::refused(&self.caller, call, "");
        Some(BlockError::BadCertificate.with(format_args!("ticket for block {block:#x}")))
    }
}
