//! The error type for consensus requests and for opening a store.

/// The reason why a request failed. After `NotLeader` or `Stopped` it is unknown whether a write took effect,
/// since it may have been proposed before the leader changed. A write that is retried with the same session
/// and sequence takes effect only once.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConsensusError {
    /// This store does not lead the group. `leader` is the HOST:PORT of the leader, if it is known.
    #[error("this host is not the group's leader")]
    NotLeader { leader: Option<String> },
    #[error("too many requests are waiting")]
    Busy,
    /// A bulk write waited too long in the queue, and was not proposed. The store is still making progress.
    #[error("other bulk writes are ahead in the queue")]
    Overloaded,
    /// The consensus thread is stopping, or was stopped by a storage error.
    #[error("consensus has stopped")]
    Stopped,
    #[error("{0}")]
    Storage(String),
    /// Acknowledged data in the store's files is lost or damaged. This replica may have forgotten its votes
    /// and must not continue.
    #[error("{0}")]
    Damaged(String),
}
