//! Events that the consensus thread reports to its service.

use eggs_consensus_core::{GroupId, Role};

/// An event in one of a store's groups. Events are delivered in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event<E> {
    /// The effects of applied commands, reported only for groups that this store leads. A new leader receives
    /// effects only after its `Role` event.
    Effects(GroupId, Vec<E>),
    /// A replica's role has changed.
    Role(GroupId, Role),
}
