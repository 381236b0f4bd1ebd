//! Who has a file open, and what a close means: whether the last program that means to write is done.
//!
//! The kernel reports every closed descriptor in the same way: that of a program that has finished, the one
//! that a shell closes after it has redirected output, that of a child that inherited it, and those of a
//! killed process. So the core asks what the closing process is doing ([`Look`]), and decides by the answer
//! ([`Closer`]):
//!
//! - A process that is ended by a signal publishes like any other, unless the file is *guarded*: the writer
//!   was replacing older contents, or the mount keeps whole files. Then `is_kept` says what becomes of its
//!   changes.
//! - A close while the process still has another descriptor of the file, or while the process that opened the
//!   file still has it, does not publish: a later close will.
//! - Neither does a close by a program that has changed nothing, such as `touch`, while another one writes
//!   the file.
//! - Neither does a close of an empty file by a process that cannot be seen: it may be that of a shell. The
//!   release publishes it.
//! - Any other close publishes.

use std::collections::BTreeMap;

use crate::request::HandleId;

/// How a file was opened, and by whom.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Opener {
    /// The thread that opened the file.
    pub thread: u32,
    pub writes: bool,
    /// `O_APPEND`. For a handle that has written: at its last write.
    pub appends: bool,
    /// `O_TRUNC`.
    pub empties: bool,
    /// This open has made the file.
    pub creates: bool,
}

/// What the shell must find out before it reports a close.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Look {
    Nothing,
    /// Whether the closing process is exiting.
    Process,
    /// Also whether it, and the process that opened the file, have other descriptors of the file.
    Descriptors,
}

/// What the process that closes a descriptor is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Closer {
    /// It lives. `has_another`: it has another descriptor of the file. `opener_has_it`: another process has
    /// opened the file, and still has it.
    Living { has_another: bool, opener_has_it: bool },
    /// It is in the middle of `exec`, which waits for the answer. `has_another`: it has another descriptor of
    /// the file.
    InExec { has_another: bool },
    /// It ends, by this signal, or by itself if that is 0.
    Exiting { signal: u8, opener_has_it: bool },
    /// /proc does not tell.
    Unknown,
}

impl Closer {
    /// A living process closes its last descriptor of the file.
    pub const DONE: Closer = Closer::Living { has_another: false, opener_has_it: false };
}

/// What a close asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Close {
    Publish,
    /// A later close or the release of the handle decides.
    Later,
}

/// What a released handle leaves behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Left {
    /// Changes that must be published.
    Changes,
    /// Nothing, or something that another handle decides about.
    Nothing,
    /// Changes by killed writers only, and no writer has the file any more.
    Ruins,
}

/// How a process ended that had the handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// It was asked to stop: HUP, INT, QUIT, PIPE, ALRM, TERM.
    Stopped,
    /// It died: KILL, SEGV, ABRT, BUS and the others.
    Killed,
}

impl End {
    fn of(signal: u8) -> End {
        match signal {
            1..=3 | 13..=15 => End::Stopped,
            _ => End::Killed,
        }
    }
}

/// What keeps the changes of killed writers from being published (MT-1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Guard {
    #[default]
    None,
    /// An open has emptied a file that had bytes. This ends with the next publication that is not a preview.
    OlderContents,
    /// The file is new, in a mount that keeps whole files.
    WholeFile,
}

#[derive(Debug)]
struct Handle {
    opener: Opener,
    has_written: bool,
    /// It has changed something since the last publication was begun.
    has_changes: bool,
    /// A descriptor of it was closed, and another one stayed.
    was_closed: bool,
    /// As far as is known, its last descriptor was closed. A mapping may be left.
    is_closed: bool,
    /// It was opened by a shell, or by another program, for the output of the one that writes.
    is_redirected: bool,
    /// The last process that closed a descriptor of it did so because of a signal.
    end: Option<End>,
}

impl Handle {
    /// Whether its changes are published. If its last process was ended by a signal, older contents stay, and
    /// a whole file has:
    ///
    /// | | opened by the program itself | redirected output | opened with `O_APPEND` |
    /// |---|---|---|---|
    /// | asked to stop | no | yes | yes |
    /// | died | no | no | yes |
    fn is_kept(&self, guard: Guard) -> bool {
        match (self.end, guard) {
            (None, _) | (_, Guard::None) => true,
            (_, Guard::OlderContents) => false,
            (Some(end), Guard::WholeFile) => {
                self.opener.appends || (end == End::Stopped && self.is_redirected)
            }
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Handles {
    open: BTreeMap<HandleId, Handle>,
    guard: Guard,
    /// There are unpublished changes that must be published, and no open handle has made them.
    has_left_changes: bool,
    /// Killed writers have left changes that must not be published by themselves.
    has_ruins: bool,
    /// Mapped memory was changed. The kernel does not say through which handle.
    has_pages: bool,
}

impl Handles {
    pub fn open(&mut self, id: HandleId, opener: Opener) {
        let handle = Handle {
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

    pub fn guard(&mut self, guard: Guard) {
        self.guard = self.guard.max(guard);
    }

    pub fn is_guarded(&self) -> bool {
        self.guard != Guard::None
    }

    pub fn guard_older_contents(&self) -> bool {
        self.guard == Guard::OlderContents
    }

    /// A descriptor of the handle was written to. `fcntl` can set and clear `O_APPEND` at any time.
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

    /// The file was changed through a handle, or by its path.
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

    /// Whether all changes are of programs that have not closed the file yet, and none was made through this
    /// handle.
    pub fn are_of_others(&self, id: HandleId) -> bool {
        let has_changes = self.open.get(&id).is_some_and(|handle| handle.has_changes);
        !has_changes && !self.has_left_changes && !self.has_pages
    }

    /// All changes so far are part of a publication.
    pub fn sealed(&mut self) {
        (self.has_left_changes, self.has_ruins, self.has_pages) = (false, false, false);
        self.open.values_mut().for_each(|handle| handle.has_changes = false);
        if self.guard == Guard::OlderContents {
            self.guard = Guard::None;
        }
    }

    /// They are unpublished changes again. Somebody wanted them published.
    pub fn reopened(&mut self) {
        self.has_left_changes = true;
    }

    /// Whether nothing was changed but by handles that append. `left`: that holds for changes that no open
    /// handle has made.
    pub fn have_only_appended(&self, left: bool) -> bool {
        let mut writers = self.open.values().filter(|handle| handle.has_changes).peekable();
        let are_there = self.has_left_changes || writers.peek().is_some();
        are_there && (left || !self.has_left_changes) && writers.all(|handle| handle.opener.appends)
    }

    /// Whether it is not known yet if a handle is for the output of another program.
    pub fn may_be_redirected(&self, id: HandleId) -> bool {
        let is_unused =
            |handle: &Handle| handle.opener.writes && !handle.has_written && !handle.is_redirected;
        self.open.get(&id).is_some_and(is_unused)
    }

    /// What must be known of a thread that closes a descriptor of a changed file.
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

    /// A close about which nothing had to be found out.
    pub fn close_unseen(&mut self, id: HandleId) -> Close {
        if let Some(handle) = self.open.get_mut(&id) {
            (handle.was_closed, handle.is_closed, handle.end) = (true, true, None);
        }
        Close::Later
    }

    pub fn close(&mut self, id: HandleId, closer: Closer, is_empty: bool) -> Close {
        let Some(handle) = self.open.get_mut(&id) else { return Close::Later };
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
                handle.end = (signal != 0).then(|| End::of(signal));
                !opener_has_it && handle.is_kept(self.guard)
            }
            Closer::Living { has_another: true, .. } if redirects || was_closed => false,
            Closer::Living { opener_has_it, .. } => !opener_has_it,
        };
        handle.is_closed = is_last;
        if is_last && self.want_publication() { Close::Publish } else { Close::Later }
    }

    /// Programs that still have the file count as if they had been killed. A close does not say that they are
    /// done: each child that they start closes its own descriptor. They were not asked to stop, so half of
    /// their output replaces nothing.
    pub fn cut_off(&mut self) {
        for handle in self.open.values_mut() {
            handle.end.get_or_insert(End::Killed);
        }
    }

    pub fn release(&mut self, id: HandleId) -> Left {
        let Some(mut handle) = self.open.remove(&id) else { return Left::Nothing };
        // No program ever had a descriptor of it: the kernel has given up the open, because its program was
        // killed in it.
        if !handle.was_closed && !handle.has_written {
            handle.end = Some(End::Killed);
        }
        if handle.has_changes && handle.is_kept(self.guard) {
            self.has_left_changes = true;
            return Left::Changes;
        }
        self.has_ruins |= handle.has_changes;
        match (handle.opener.writes && !self.have_writers(), self.has_left_changes, self.has_ruins) {
            (true, true, _) => Left::Changes,
            (true, false, true) => Left::Ruins,
            _ => Left::Nothing,
        }
    }

    /// Whether there are changes by others than killed writers.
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
        Handles { guard: Guard::WholeFile, ..Handles::default() }
    }

    /// A program writes to a file that was opened in one of three ways, and then closes it.
    fn ends(guard: Guard, opener: Opener, is_redirected: bool, closer: Closer) -> (Close, Left) {
        let mut handles = Handles { guard, ..Handles::default() };
        handles.open(FILE, Opener { thread: 7, writes: true, ..opener });
        if is_redirected {
            assert_eq!(handles.look(FILE, 7), Look::Descriptors);
            assert_eq!(handles.close(FILE, HAS_ANOTHER, false), Close::Later);
        }
        handles.changed(Some(FILE), true);
        let close = handles.close(FILE, closer, false);
        if close == Close::Publish {
            handles.sealed();
        }
        (close, handles.release(FILE))
    }

    #[test]
    fn who_closes_decides() {
        let itself = Opener { creates: true, ..Opener::default() };
        let appends = Opener { appends: true, ..Opener::default() };
        let kept = (Close::Publish, Left::Nothing);
        let lost = (Close::Later, Left::Ruins);
        for (opener, is_redirected, stopped, died) in
            [(itself, false, lost, lost), (itself, true, kept, lost), (appends, false, kept, kept)]
        {
            for guard in [Guard::None, Guard::OlderContents, Guard::WholeFile] {
                let ends = |closer| ends(guard, opener, is_redirected, closer);
                // `killed(0)`: by itself, with any code.
                assert_eq!([LAST, killed(0), Closer::Unknown].map(ends), [kept; 3]);
                let by_signal = match guard {
                    Guard::None => [kept; 2],
                    Guard::OlderContents => [lost; 2],
                    Guard::WholeFile => [stopped, died],
                };
                assert_eq!([killed(TERM), killed(KILL)].map(ends), by_signal);
                assert_eq!(ends(IN_EXEC), (Close::Later, Left::Changes));
            }
        }
    }

    #[test]
    fn a_child_that_inherited_the_file_leaves_it_to_the_process_that_opened_it() {
        let mut handles = guarded();
        handles.open(FILE, Opener { thread: 7, writes: true, creates: true, ..Opener::default() });
        handles.changed(Some(FILE), true);
        assert_eq!(handles.look(FILE, 8), Look::Descriptors);
        assert_eq!(handles.close(FILE, CHILD, false), Close::Later);
        assert_eq!(handles.close(FILE, killed(KILL), false), Close::Later, "another child, that was killed");
        assert_eq!(handles.look(FILE, 7), Look::Descriptors);
        assert_eq!(handles.close(FILE, LAST, false), Close::Publish);
    }

    #[test]
    fn a_shell_that_keeps_a_file_open_publishes_with_its_last_close() {
        // exec 3>f; echo a >&3; exec 3>&-
        let mut handles = guarded();
        handles.open(FILE, Opener { thread: 7, writes: true, creates: true, ..Opener::default() });
        assert_eq!(handles.close(FILE, HAS_ANOTHER, false), Close::Later);
        handles.changed(Some(FILE), true);
        assert_eq!(handles.close(FILE, HAS_ANOTHER, false), Close::Later);
        assert_eq!(handles.close(FILE, LAST, false), Close::Publish);
    }

    #[test]
    fn output_is_kept_whoever_has_redirected_it_and_closes_first() {
        // A parent opens the file for a server. The server's first descriptor of it closes in exec, and the
        // parent's own about then.
        let in_exec = Closer::InExec { has_another: true };
        for closers in [[in_exec, LAST], [LAST, in_exec]] {
            for (signal, left) in [(TERM, Left::Changes), (KILL, Left::Ruins)] {
                let mut handles = guarded();
                handles.open(FILE, Opener { thread: 7, writes: true, creates: true, ..Opener::default() });
                assert!(handles.may_be_redirected(FILE));
                for closer in closers {
                    if handles.close(FILE, closer, false) == Close::Publish {
                        handles.sealed();
                    }
                }
                assert!(!handles.may_be_redirected(FILE));
                handles.changed(Some(FILE), true);
                assert_eq!(handles.close(FILE, killed(signal), false) == Close::Publish, signal == TERM);
                assert_eq!(handles.release(FILE), left, "{closers:?} {signal}");
            }
        }
    }

    #[test]
    fn a_mount_that_ends_leaves_no_file_half_way() {
        for (appends, is_redirected, left) in
            [(false, false, Left::Ruins), (false, true, Left::Ruins), (true, false, Left::Changes)]
        {
            let mut handles = guarded();
            handles.open(FILE, Opener { thread: 7, writes: true, appends, ..Opener::default() });
            if is_redirected {
                assert_eq!(handles.close(FILE, HAS_ANOTHER, false), Close::Later);
            }
            handles.changed(Some(FILE), true);
            handles.cut_off();
            assert_eq!(handles.release(FILE), left);
        }
    }

    #[test]
    fn output_of_a_program_that_was_stopped_just_before_is_kept() {
        let mut handles = guarded();
        handles.open(FILE, Opener { thread: 7, writes: true, ..Opener::default() });
        assert_eq!(handles.close(FILE, HAS_ANOTHER, false), Close::Later);
        handles.changed(Some(FILE), true);
        assert_eq!(handles.close(FILE, killed(TERM), false), Close::Publish);
        handles.cut_off();
        assert_eq!(handles.release(FILE), Left::Changes);
    }

    #[test]
    fn who_has_started_a_child_can_still_leave_a_file_half_way() {
        for closer in [IN_EXEC, CHILD] {
            let mut handles = guarded();
            handles.open(FILE, Opener { thread: 7, writes: true, ..Opener::default() });
            handles.changed(Some(FILE), true);
            assert_eq!(handles.close(FILE, closer, false), Close::Later);
            handles.cut_off();
            assert_eq!(handles.release(FILE), Left::Ruins);
        }
    }

    #[test]
    fn a_close_does_not_publish_what_another_writer_left_half_way() {
        let mut handles = guarded();
        let other = HandleId(2);
        for handle in [FILE, other] {
            handles.open(handle, Opener { thread: 7, writes: true, ..Opener::default() });
        }
        handles.changed(Some(FILE), true);
        assert_eq!(handles.close(FILE, killed(TERM), false), Close::Later);
        assert_eq!(handles.release(FILE), Left::Nothing);
        assert_eq!(handles.close(other, LAST, false), Close::Later);
        assert_eq!(handles.release(other), Left::Ruins);
    }
}
