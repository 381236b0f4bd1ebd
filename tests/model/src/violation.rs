//! The names of the checks, so that a test can say which one must catch a weakness.

/// A rule that the protocol must keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Check {
    /// No directory is its own ancestor.
    NoLoop,
    /// A removed directory has no names in it.
    RemovedIsEmpty,
    /// Readers see exactly one name of a living directory (XD-12).
    OneVisibleName,
    /// In the end, the one name of a directory is in its owner.
    OwnerHasName,
    /// One edge owns a directory, living or dead (SH-16).
    OwnedOnce,
    /// Nothing is left of a purged directory.
    PurgedIsGone,
    /// A death is undeleted at most once.
    UndeletedOnce,
    /// The recorded result is what has happened, and what the caller was told.
    TrueRecord,
    /// A move is refused only for a reason that was true.
    TrueRefusal,
    /// A caller never gets two different answers.
    OneAnswer,
    /// A step that cannot be refused is not refused.
    StepSucceeds,
    /// Every transaction finishes.
    Finishes,
    /// In the end nothing is locked.
    NoLockLeft,
    /// No state leads back to itself.
    Terminates,
}

impl Check {
    pub(crate) fn violated(self, message: impl Into<String>) -> Violation {
        Violation { check: self, message: message.into() }
    }
}

/// What a check has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub check: Check,
    pub message: String,
}
