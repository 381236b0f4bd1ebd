//! The names of the checks, so that a test can say which one must catch a weakness.

/// An invariant that the protocol must maintain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Check {
    /// No directory is its own ancestor.
    NoLoop,
    /// A removed directory has no names in it.
    RemovedIsEmpty,
    /// Readers see exactly one name of a living directory (XD-12).
    OneVisibleName,
    /// A directory's only name is in its owner at the end of a run.
    OwnerHasName,
    /// Exactly one edge, living or dead, owns a directory (SH-16).
    OwnedOnce,
    /// A purged directory leaves nothing behind.
    PurgedIsGone,
    /// A dead entry is undeleted at most once.
    UndeletedOnce,
    /// The recorded result matches both what happened and the reply that the caller received.
    TrueRecord,
    /// A move is refused only for a reason that was true.
    TrueRefusal,
    /// A caller never gets two different replies.
    OneAnswer,
    /// A step that must succeed is never refused.
    StepSucceeds,
    /// Every transaction finishes.
    Finishes,
    /// No locks remain at the end of a run.
    NoLockLeft,
    /// No state leads back to itself.
    Terminates,
}

impl Check {
    pub(crate) fn violated(self, message: impl Into<String>) -> Violation {
        Violation { check: self, message: message.into() }
    }
}

/// A violation found by a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub check: Check,
    pub message: String,
}
