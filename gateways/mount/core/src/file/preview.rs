//! Previews are provisional versions. They show the first lines of `job > log` to other hosts, although a
//! killed job must leave the file's older contents in place (MT-1).
//!
//! A preview is an ordinary version, but the file stays protected against killed writers, and the core
//! remembers the version that the preview has replaced. If the writers are killed, the replaced version is
//! published again. A close, a sync or more output makes the preview final.

use super::draft::{Origin, Source, StageId};
use super::pace::WritePattern;
use super::{FileCore, Output};

/// The contents that a provisional version (preview) has replaced.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReplacedContents {
    stage: StageId,
    size: u64,
}

impl ReplacedContents {
    pub fn forget(self) -> Output {
        Output::Forget(self.stage)
    }
}

/// The kind of publication that is due even though no request waits for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PublicationDue {
    Not,
    Preview,
    Final,
}

impl FileCore {
    pub fn has_preview(&self) -> bool {
        self.older.is_some()
    }

    /// Ends an interval of write classification (round), and returns the publication that is due. One is due
    /// if the file is a log that has grown: it is written with `O_APPEND`, or looks like the output of a
    /// program.
    pub(super) fn end_round(&mut self) -> PublicationDue {
        let verdict = (!self.rules.whole_files).then_some(self.pace.end_round());
        let has_grown = self.size() > 0 && self.layers.is_changed() && self.handles.want_publication();
        match verdict {
            _ if !has_grown => PublicationDue::Not,
            _ if self.handles.have_only_appended(self.layers.only_append()) => PublicationDue::Final,
            Some(WritePattern::FirstLines) if self.handles.is_guarded() => PublicationDue::Preview,
            Some(WritePattern::FirstLines | WritePattern::Output) => PublicationDue::Final,
            Some(WritePattern::Unknown) | None => PublicationDue::Not,
        }
    }

    /// Retains the last published version, which a provisional version (preview) is about to replace.
    pub(super) fn keep_older(&mut self, outputs: &mut Vec<Output>) {
        if self.older.is_none() {
            let older = ReplacedContents { stage: self.layers.spare_stage(), size: self.layers.size_below() };
            outputs.push(Output::Keep(older.stage));
            self.older = Some(older);
        }
    }

    /// Forgets the older contents once a killed writer can no longer cause them to be restored.
    pub(super) fn end_preview(&mut self, outputs: &mut Vec<Output>) {
        let is_final = !self.handles.guard_older_contents() || !self.is_named();
        outputs.extend(self.older.take_if(|_| is_final).map(ReplacedContents::forget));
    }

    /// Creates a draft that restores the file's older contents. Returns whether a provisional version
    /// (preview) had replaced them.
    pub(super) fn restore_older(&mut self, outputs: &mut Vec<Output>) -> bool {
        let Some(ReplacedContents { stage, size }) = self.older.take() else { return false };
        self.layers.resize(0);
        self.layers.refer(0..size, Source { origin: Origin::Version(stage), at: 0 });
        self.changed(None, false);
        // Like any publication that no program waits for, the restore yields to a version that another mount
        // has saved since.
        self.waiters.delay(self.layers.number());
        outputs.push(Output::Backdate);
        true
    }
}
