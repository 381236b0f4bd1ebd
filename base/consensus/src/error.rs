//! The error of every request to consensus, and of opening a store.

/// Why a request got no answer. After `NotLeader` and `Stopped` it is unknown whether a write happened, since
/// it may have been proposed before the leader changed. If it is repeated with its session and sequence, it
/// happens only once.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConsensusError {
    /// `leader` is the HOST:PORT of the store that leads, if that is known here.
    #[error("this host does not lead the group")]
    NotLeader { leader: Option<String> },
    #[error("too many requests are waiting")]
    Busy,
    /// A bulk write has waited too long for its turn, and was not proposed. The store makes progress.
    #[error("other bulk writes are ahead")]
    Overloaded,
    /// It is stopping, or was stopped by a storage error.
    #[error("consensus has stopped")]
    Stopped,
    #[error("{0}")]
    Storage(String),
    /// The files have lost or damaged what was acknowledged. This replica may have forgotten its votes and
    /// must not continue.
    #[error("{0}")]
    Damaged(String),
}
