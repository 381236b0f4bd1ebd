//! Tracks a file's open handles and decides whether a close means that the last writing program is done.
//!
//! The kernel reports every closed descriptor in the same way, whether a program has finished, a shell closes
//! it after redirecting output, a child inherited it, or its process was killed. The core therefore asks what
//! the closing process is doing ([`Look`]) and decides based on the answer ([`Closer`]):
//!
//! - A process terminated by a signal publishes like any other, unless the file is *guarded*: the writer was
//!   replacing older contents, or the mount keeps whole files. In that case `is_kept` decides what happens to
//!   its changes.
//! - A close does not publish while the process has another descriptor of the file, or while the process that
//!   opened the file still has it open. A later close will.
//! - A close by a program that has changed nothing, such as `touch`, does not publish while another program
//!   is writing the file.
//! - A close of an empty file by a process that cannot be inspected does not publish, because the process may
//!   be a shell. The release publishes the file.
//! - Any other close publishes.

use std::collections::BTreeMap;

use crate::request::HandleId;

/// How a file was opened, and by whom.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Opener {
    /// The thread that opened the file.
    pub thread: u32,
    pub writes: bool,
    /// Whether `O_APPEND` is set. Once the handle has been written to, this is the flag at its last write.
    pub appends: bool,
    /// `O_TRUNC`.
    pub empties: bool,
    /// Whether this open created the file.
    pub creates: bool,
    /// Whether this open created the file with `O_EXCL` before the cluster had confirmed its name.
    pub is_claim_pending: bool,
}

/// The information that the I/O shell must gather before it reports a close.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Look {
    Nothing,
    /// Find out whether the closing process is exiting.
    Process,
    /// Find out whether the closing process is exiting, and whether it or the process that opened the file
    /// has other descriptors of the file.
    Descriptors,
}

/// State of the process that closes a descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Closer {
    /// The process keeps running. `has_another` is set if it has another descriptor of the file.
    /// `opener_has_it` is set if a different process opened the file and still has it open.
    Living { has_another: bool, opener_has_it: bool },
    /// The process is in the middle of `exec`, which waits for the reply. `has_another` is set if it has
    /// another descriptor of the file.
    InExec { has_another: bool },
    /// The process is exiting because of `signal`, or normally if `signal` is 0.
    Exiting { signal: u8, opener_has_it: bool },
    /// The state could not be determined from `/proc`.
    Unknown,
}

impl Closer {
    /// A running process closes its last descriptor of the file.
    pub const DONE: Closer = Closer::Living { has_another: false, opener_has_it: false };
}

/// The action that a close triggers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseAction {
    Publish,
    /// Do not publish now. A later close, or the release of the handle, decides whether to publish.
    Later,
}

/// The unpublished state that a released handle leaves behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReleaseOutcome {
    /// Changes that must be published.
    Changes,
    /// There are no changes, or the close of another handle will decide whether to publish them.
    Nothing,
    /// Only changes by killed writers, and no writer has the file open any more.
    PartialWrites,
}

/// The kind of signal that terminated a process that had the handle open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SignalExit {
    /// The process was asked to stop: HUP, INT, QUIT, PIPE, ALRM, TERM.
    Stopped,
    /// The process was killed or crashed: KILL, SEGV, ABRT, BUS and all other signals.
    Killed,
}

impl SignalExit {
    fn of(signal: u8) -> SignalExit {
        match signal {
            1..=3 | 13..=15 => SignalExit::Stopped,
            _ => SignalExit::Killed,
        }
    }
}

/// The reason, if any, not to publish the changes of killed writers (MT-1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum KilledWriterGuard {
    #[default]
    None,
    /// An open truncated a non-empty file, whose older contents must be protected. This guard lasts until the
    /// next publication that is not provisional (a preview).
    OlderContents,
    /// The file is new, and the mount is configured never to leave partially written new files.
    WholeFile,
}

#[derive(Debug)]
struct OpenHandleState {
    opener: Opener,
    has_written: bool,
    /// Whether the handle has changed anything since the last publication started.
    has_changes: bool,
    /// Whether a descriptor of the handle was closed earlier while another stayed open.
    was_closed: bool,
    /// Whether the handle's last descriptor was closed, as far as is known. A mapping may remain.
    is_closed: bool,
    /// Whether a shell or another program opened the handle to redirect the writer's output.
    is_redirected: bool,
    /// Set if the last process that closed a descriptor of the handle did so because of a signal.
    end: Option<SignalExit>,
}

impl OpenHandleState {
    /// Returns whether the handle's changes should be published. If its last process was ended by a signal,
    /// guarded older contents are never replaced, and changes to a guarded whole file are kept as follows:
    ///
    /// | | opened by the program itself | redirected output | opened with `O_APPEND` |
    /// |---|---|---|---|
    /// | asked to stop | no | yes | yes |
    /// | died | no | no | yes |
    fn is_kept(&self, guard: KilledWriterGuard) -> bool {
        match (self.end, guard) {
            (None, _) | (_, KilledWriterGuard::None) => true,
            (_, KilledWriterGuard::OlderContents) => false,
            (Some(end), KilledWriterGuard::WholeFile) => {
                self.opener.appends || (end == SignalExit::Stopped && self.is_redirected)
            }
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Handles {
    open: BTreeMap<HandleId, OpenHandleState>,
    guard: KilledWriterGuard,
    /// Whether there are changes that must be published and that belong to no open handle.
    has_left_changes: bool,
    /// Whether killed writers have left changes that must not be published on their own.
    has_partial_writes: bool,
    /// Whether the file was changed through a memory mapping. The kernel does not report which handle the
    /// mapping belongs to.
    has_pages: bool,
}

impl Handles {
    pub fn open(&mut self, id: HandleId, opener: Opener) {
        let handle = OpenHandleState {
            opener,
            has_written: false,
            has_changes: opener.creates,
            was_closed: false,
            is_closed: false,
            is_redirected: false,
            end: None,
        };
        self.open.insert(id, handle);
    }

    pub fn opener(&self, id: HandleId) -> Option<Opener> {
        self.open.get(&id).map(|handle| handle.opener)
    }

    /// Returns a handle that a thread has opened for writing, and through which nothing has happened since.
    pub fn just_opened_by(&self, thread: u32) -> Option<(HandleId, Opener)> {
        let is_unused =
            |handle: &OpenHandleState| !handle.has_written && !handle.has_changes && !handle.was_closed;
        let mut own = self.open.iter().filter(|(_, handle)| thread != 0 && handle.opener.thread == thread);
        let (id, handle) = own.rfind(|(_, handle)| handle.opener.writes && is_unused(handle))?;
        Some((*id, handle.opener))
    }

    pub fn guard(&mut self, guard: KilledWriterGuard) {
        self.guard = self.guard.max(guard);
    }

    pub fn is_guarded(&self) -> bool {
        self.guard != KilledWriterGuard::None
    }

    pub fn guard_older_contents(&self) -> bool {
        self.guard == KilledWriterGuard::OlderContents
    }

    /// Records a write through the handle, and whether it was an append. `fcntl` can set and clear `O_APPEND`
    /// at any time.
    pub fn wrote(&mut self, id: HandleId, appends: bool) {
        if let Some(handle) = self.open.get_mut(&id) {
            (handle.opener.appends, handle.is_closed) = (appends, false);
        }
    }

    pub fn is_closed(&self, id: HandleId) -> bool {
        self.open.get(&id).is_some_and(|handle| handle.is_closed)
    }

    pub fn have_writers(&self) -> bool {
        self.open.values().any(|handle| handle.opener.writes)
    }

    /// Records that the file was changed through a handle, or by path if `id` is `None`.
    pub fn changed(&mut self, id: Option<HandleId>, has_written: bool) {
        match id.and_then(|id| self.open.get_mut(&id)) {
            Some(handle) => {
                handle.has_changes = true;
                handle.has_written |= has_written;
            }
            None => self.has_left_changes = true,
        }
    }

    pub fn page_changed(&mut self) {
        self.has_pages = true;
    }

    /// Returns whether all changes come from programs that have not closed the file yet, and none was made
    /// through this handle.
    pub fn are_of_others(&self, id: HandleId) -> bool {
        let has_changes = self.open.get(&id).is_some_and(|handle| handle.has_changes);
        !has_changes && !self.has_left_changes && !self.has_pages
    }

    /// Records that all changes so far are part of a publication.
    pub fn sealed(&mut self) {
        (self.has_left_changes, self.has_partial_writes, self.has_pages) = (false, false, false);
        self.open.values_mut().for_each(|handle| handle.has_changes = false);
        if self.guard == KilledWriterGuard::OlderContents {
            self.guard = KilledWriterGuard::None;
        }
    }

    /// Marks the changes of a failed publication as unpublished again. They must still be published, because
    /// that was already requested.
    pub fn reopened(&mut self) {
        self.has_left_changes = true;
    }

    /// Returns whether all changes were made through appending handles. `left` says whether the changes that
    /// belong to no open handle were appends.
    pub fn have_only_appended(&self, left: bool) -> bool {
        let mut writers = self.open.values().filter(|handle| handle.has_changes).peekable();
        let are_there = self.has_left_changes || writers.peek().is_some();
        are_there && (left || !self.has_left_changes) && writers.all(|handle| handle.opener.appends)
    }

    /// Returns whether the handle may still turn out to be redirected output of another program.
    pub fn may_be_redirected(&self, id: HandleId) -> bool {
        let is_unused =
            |handle: &OpenHandleState| handle.opener.writes && !handle.has_written && !handle.is_redirected;
        self.open.get(&id).is_some_and(is_unused)
    }

    /// Returns what must be found out about a thread that closes a descriptor of a changed file.
    pub fn look(&self, id: HandleId, thread: u32) -> Look {
        match self.open.get(&id) {
            Some(handle) if !handle.opener.writes => Look::Nothing,
            Some(handle) if handle.has_written && !handle.was_closed && handle.opener.thread == thread => {
                Look::Process
            }
            Some(_) => Look::Descriptors,
            None => Look::Nothing,
        }
    }

    /// Records a close that did not require inspecting the process.
    pub fn close_unseen(&mut self, id: HandleId) -> CloseAction {
        if let Some(handle) = self.open.get_mut(&id) {
            (handle.was_closed, handle.is_closed, handle.end) = (true, true, None);
        }
        CloseAction::Later
    }

    pub fn close(&mut self, id: HandleId, closer: Closer, is_empty: bool) -> CloseAction {
        let Some(handle) = self.open.get_mut(&id) else { return CloseAction::Later };
        let was_closed = std::mem::replace(&mut handle.was_closed, true);
        handle.end = None;
        let has_another = match closer {
            Closer::Living { has_another, .. } | Closer::InExec { has_another } => has_another,
            Closer::Exiting { .. } | Closer::Unknown => false,
        };
        let redirects = has_another && !handle.has_written;
        handle.is_redirected |= redirects;
        let is_last = match closer {
            Closer::InExec { .. } => false,
            Closer::Unknown => !is_empty,
            Closer::Exiting { signal, opener_has_it } => {
                handle.end = (signal != 0).then(|| SignalExit::of(signal));
                !opener_has_it && handle.is_kept(self.guard)
            }
            Closer::Living { has_another: true, .. } if redirects || was_closed => false,
            Closer::Living { opener_has_it, .. } => !opener_has_it,
        };
        handle.is_closed = is_last;
        if is_last && self.want_publication() { CloseAction::Publish } else { CloseAction::Later }
    }

    /// Treats programs that still have the file open as killed. An earlier close does not mean that they are
    /// done, because each child they start closes its own descriptor. They were not asked to stop, so their
    /// partial output must not replace anything.
    pub fn cut_off(&mut self) {
        for handle in self.open.values_mut() {
            handle.end.get_or_insert(SignalExit::Killed);
        }
    }

    pub fn release(&mut self, id: HandleId) -> ReleaseOutcome {
        let Some(mut handle) = self.open.remove(&id) else { return ReleaseOutcome::Nothing };
        // No program ever got a descriptor for this handle: the kernel abandoned the open because the program
        // was killed during it.
        if !handle.was_closed && !handle.has_written {
            handle.end = Some(SignalExit::Killed);
        }
        if handle.has_changes && handle.is_kept(self.guard) {
            self.has_left_changes = true;
            return ReleaseOutcome::Changes;
        }
        self.has_partial_writes |= handle.has_changes;
        match (handle.opener.writes && !self.have_writers(), self.has_left_changes, self.has_partial_writes) {
            (true, true, _) => ReleaseOutcome::Changes,
            (true, false, true) => ReleaseOutcome::PartialWrites,
            _ => ReleaseOutcome::Nothing,
        }
    }

    /// Returns whether there are changes that were not made by killed writers.
    pub fn want_publication(&self) -> bool {
        let mut writers = self.open.values().filter(|handle| handle.has_changes);
        self.has_left_changes || writers.any(|handle| handle.is_kept(self.guard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: HandleId = HandleId(1);
    const TERM: u8 = 15;
    const KILL: u8 = 9;
    const LAST: Closer = Closer::DONE;
    const HAS_ANOTHER: Closer = Closer::Living { has_another: true, opener_has_it: false };
    const IN_EXEC: Closer = Closer::InExec { has_another: false };
    const CHILD: Closer = Closer::Living { has_another: false, opener_has_it: true };

    fn killed(signal: u8) -> Closer {
        Closer::Exiting { signal, opener_has_it: false }
    }

    fn guarded() -> Handles {
        Handles { guard: KilledWriterGuard::WholeFile, ..Handles::default() }
    }

    /// A program writes to a file that was opened in one of three ways, and then closes it.
    fn ends(
        guard: KilledWriterGuard,
        opener: Opener,
        is_redirected: bool,
        closer: Closer,
    ) -> (CloseAction, ReleaseOutcome) {
        let mut handles = Handles { guard, ..Handles::default() };
        handles.open(FILE, Opener { thread: 7, writes: true, ..opener });
        if is_redirected {
            assert_eq!(handles.look(FILE, 7), Look::Descriptors);
            assert_eq!(handles.close(FILE, HAS_ANOTHER, false), CloseAction::Later);
        }
        handles.changed(Some(FILE), true);
        let close = handles.close(FILE, closer, false);
        if close == CloseAction::Publish {
            handles.sealed();
        }
        (close, handles.release(FILE))
    }

    #[test]
    fn publication_depends_on_how_the_closing_process_ends() {
        let itself = Opener { creates: true, ..Opener::default() };
        let appends = Opener { appends: true, ..Opener::default() };
        let kept = (CloseAction::Publish, ReleaseOutcome::Nothing);
        let lost = (CloseAction::Later, ReleaseOutcome::PartialWrites);
        for (opener, is_redirected, stopped, died) in
            [(itself, false, lost, lost), (itself, true, kept, lost), (appends, false, kept, kept)]
        {
            for guard in
                [KilledWriterGuard::None, KilledWriterGuard::OlderContents, KilledWriterGuard::WholeFile]
            {
                let ends = |closer| ends(guard, opener, is_redirected, closer);
                // `killed(0)` is a normal exit, with any exit code.
                assert_eq!([LAST, killed(0), Closer::Unknown].map(ends), [kept; 3]);
                let by_signal = match guard {
                    KilledWriterGuard::None => [kept; 2],
                    KilledWriterGuard::OlderContents => [lost; 2],
                    KilledWriterGuard::WholeFile => [stopped, died],
                };
                assert_eq!([killed(TERM), killed(KILL)].map(ends), by_signal);
                assert_eq!(ends(IN_EXEC), (CloseAction::Later, ReleaseOutcome::Changes));
            }
        }
    }

    #[test]
    fn child_closing_an_inherited_descriptor_does_not_publish() {
        let mut handles = guarded();
        handles.open(FILE, Opener { thread: 7, writes: true, creates: true, ..Opener::default() });
        handles.changed(Some(FILE), true);
        assert_eq!(handles.look(FILE, 8), Look::Descriptors);
        assert_eq!(handles.close(FILE, CHILD, false), CloseAction::Later);
        assert_eq!(
            handles.close(FILE, killed(KILL), false),
            CloseAction::Later,
            "another child, that was killed"
        );
        assert_eq!(handles.look(FILE, 7), Look::Descriptors);
        assert_eq!(handles.close(FILE, LAST, false), CloseAction::Publish);
    }

    #[test]
    fn a_shell_that_keeps_a_file_open_publishes_with_its_last_close() {
        // exec 3>f; echo a >&3; exec 3>&-
        let mut handles = guarded();
        handles.open(FILE, Opener { thread: 7, writes: true, creates: true, ..Opener::default() });
        assert_eq!(handles.close(FILE, HAS_ANOTHER, false), CloseAction::Later);
        handles.changed(Some(FILE), true);
        assert_eq!(handles.close(FILE, HAS_ANOTHER, false), CloseAction::Later);
        assert_eq!(handles.close(FILE, LAST, false), CloseAction::Publish);
    }

    #[test]
    fn redirected_output_is_kept_regardless_of_close_order() {
        // A parent opens the file for a server. The server's first descriptor is closed during exec, and the
        // parent closes its own at about the same time.
        let in_exec = Closer::InExec { has_another: true };
        for closers in [[in_exec, LAST], [LAST, in_exec]] {
            for (signal, left) in [(TERM, ReleaseOutcome::Changes), (KILL, ReleaseOutcome::PartialWrites)] {
                let mut handles = guarded();
                handles.open(FILE, Opener { thread: 7, writes: true, creates: true, ..Opener::default() });
                assert!(handles.may_be_redirected(FILE));
                for closer in closers {
                    if handles.close(FILE, closer, false) == CloseAction::Publish {
                        handles.sealed();
                    }
                }
                assert!(!handles.may_be_redirected(FILE));
                handles.changed(Some(FILE), true);
                assert_eq!(
                    handles.close(FILE, killed(signal), false) == CloseAction::Publish,
                    signal == TERM
                );
                assert_eq!(handles.release(FILE), left, "{closers:?} {signal}");
            }
        }
    }

    #[test]
    fn unmount_does_not_publish_partially_written_files() {
        for (appends, is_redirected, left) in [
            (false, false, ReleaseOutcome::PartialWrites),
            (false, true, ReleaseOutcome::PartialWrites),
            (true, false, ReleaseOutcome::Changes),
        ] {
            let mut handles = guarded();
            handles.open(FILE, Opener { thread: 7, writes: true, appends, ..Opener::default() });
            if is_redirected {
                assert_eq!(handles.close(FILE, HAS_ANOTHER, false), CloseAction::Later);
            }
            handles.changed(Some(FILE), true);
            handles.cut_off();
            assert_eq!(handles.release(FILE), left);
        }
    }

    #[test]
    fn output_of_a_program_stopped_before_unmount_is_kept() {
        let mut handles = guarded();
        handles.open(FILE, Opener { thread: 7, writes: true, ..Opener::default() });
        assert_eq!(handles.close(FILE, HAS_ANOTHER, false), CloseAction::Later);
        handles.changed(Some(FILE), true);
        assert_eq!(handles.close(FILE, killed(TERM), false), CloseAction::Publish);
        handles.cut_off();
        assert_eq!(handles.release(FILE), ReleaseOutcome::Changes);
    }

    #[test]
    fn close_by_a_child_does_not_mark_partial_writes_as_complete() {
        for closer in [IN_EXEC, CHILD] {
            let mut handles = guarded();
            handles.open(FILE, Opener { thread: 7, writes: true, ..Opener::default() });
            handles.changed(Some(FILE), true);
            assert_eq!(handles.close(FILE, closer, false), CloseAction::Later);
            handles.cut_off();
            assert_eq!(handles.release(FILE), ReleaseOutcome::PartialWrites);
        }
    }

    #[test]
    fn close_does_not_publish_partial_writes_of_another_writer() {
        let mut handles = guarded();
        let other = HandleId(2);
        for handle in [FILE, other] {
            handles.open(handle, Opener { thread: 7, writes: true, ..Opener::default() });
        }
        handles.changed(Some(FILE), true);
        assert_eq!(handles.close(FILE, killed(TERM), false), CloseAction::Later);
        assert_eq!(handles.release(FILE), ReleaseOutcome::Nothing);
        assert_eq!(handles.close(other, LAST, false), CloseAction::Later);
        assert_eq!(handles.release(other), ReleaseOutcome::PartialWrites);
    }
}
