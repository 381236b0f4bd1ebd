//! The sled database that holds the state, and its replacement by a smaller copy of itself.
//!
//! sled's file grows to many times the size of its rows, and hardly ever shrinks. So when it is long, a
//! thread counts the rows and, if they are a small part of it, copies them to a new database, page by page.
//! Meanwhile every change goes to the old database, and to the copy too if its row was copied already. So
//! when the thread is done, both are the same. The names in [`names`] make this safe in a crash.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eggs_consensus_core::StorageError;
use eggs_consensus_core::space::{COPY_FACTOR, STATE_FACTOR};
use eggs_machine::on_sled::{Change, to_sled};
use eggs_machine::table::after;
use parking_lot::Mutex;

use crate::sled_state::names;
use crate::sled_state::row_count::RowCount;
use crate::sled_state::synced::Synced;
use crate::space::Space;
use crate::state_files;

/// A shorter file is left as it is, unless the disk is tight.
const FILE_BYTES_MIN: u64 = 256 << 20;
/// Time between looks at the length of the file …
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// … and at a copy that is under way.
const SOON: Duration = Duration::from_secs(1);
/// A copy that failed is tried again after this time, or when the disk is tight and more was removed.
const RETRY: Duration = Duration::from_secs(60);
/// Rows copied at once. It takes about two milliseconds, for which the consensus thread may have to wait with a
/// change. It can read meanwhile.
const PAGE_ROWS: usize = 128;

/// Set once a database could not be closed ([`not_written`]). It may still touch the files at its path, so no other copy is made.
static IS_ONE_LEFT_OPEN: AtomicBool = AtomicBool::new(false);

pub(crate) struct StateDb {
    db: sled::Db,
    synced: Synced,
    pub(crate) space: Arc<Space>,
    number: u32,
    look_at: Instant,
    /// Whether anything changed since the last look.
    changed: bool,
    /// Set until the rows were counted for [`StateDb::copy_soon`].
    is_tight: bool,
    row_count: RowCount,
    copying: Option<Copying>,
    removing: Option<JoinHandle<()>>,
}

/// A thread that counts the rows in the file, and copies them if they are a small part of it.
struct Copying {
    shared: Arc<Shared>,
    thread: JoinHandle<Result<Counted, StorageError>>,
}

struct Counted {
    rows: u64,
    /// `None` if the file is not too long for its rows.
    copy: Option<(sled::Db, Synced)>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    /// Locked whenever one of the two databases changes. A copy that could not be written is taken out.
    copied: Mutex<Option<Copied>>,
}

struct Copied {
    into: sled::Db,
    /// The rows before this key are in the copy; `None` if all are.
    next: Option<Vec<u8>>,
}

impl Shared {
    fn goes_on(&self) -> Result<(), StorageError> {
        match self.stop.load(Ordering::Relaxed) {
            true => Err(StorageError::of_state("stopped")),
            false => Ok(()),
        }
    }
}

impl StateDb {
    /// Opens the database in the store's directory, or makes it.
    pub(crate) fn open(space: &Arc<Space>) -> Result<Self, StorageError> {
        let directory = &space.directory;
        Ok(StateDb {
            db: state_files::open(directory)?,
            synced: open_synced(&names::path(directory, 0), directory)?,
            space: Arc::clone(space),
            number: 0,
            look_at: Instant::now() + LOOK_INTERVAL,
            changed: true,
            is_tight: false,
            row_count: RowCount::load(directory),
            copying: None,
            removing: None,
        })
    }

    pub(crate) fn size_on_disk(&self) -> u64 {
        self.db.size_on_disk().unwrap_or(0)
    }

    pub(crate) fn tree(&self) -> sled::Tree {
        (*self.db).clone()
    }

    /// Makes the changes. After a crash, either all of them are there or none.
    pub(crate) fn apply(&mut self, changes: &[Change]) -> Result<(), StorageError> {
        self.changed = true;
        self.row_count.changed(changes.len());
        let mut copied = self.copying.as_ref().map(|copying| copying.shared.copied.lock());
        self.db.apply_batch(to_sled(changes)).map_err(|error| not_written(&self.db, error))?;
        // One call may write many batches, as when a start rebuilds a large group.
        eggs_daemon::watchdog::progress();
        if let Some(copied) = copied.as_deref_mut()
            && let Some(Copied { into, next }) = copied
        {
            let theirs = changes.iter().filter(|(key, _)| next.as_ref().is_none_or(|next| key < next));
            if let Err(error) = into.apply_batch(to_sled(theirs)).map_err(|error| not_written(into, error)) {
                tracing::warn!(%error, "the copy of the state cannot be written");
                *copied = None;
            }
        }
        Ok(())
    }

    /// Has the rows counted now, and copied if they are a small part of the file, however short it is.
    pub(crate) fn copy_soon(&mut self) {
        (self.is_tight, self.changed, self.look_at) = (true, true, Instant::now());
    }

    /// When [`StateDb::tend`] has something to do.
    pub(crate) fn due(&self) -> Option<Instant> {
        (self.changed || self.copying.is_some()).then_some(self.look_at)
    }

    /// Looks after the file: whether it can be written, and its length. When a copy has replaced the
    /// database, returns the former one. Every holder of its tree must then take the new one, before the
    /// former goes to [`StateDb::remove`].
    pub(crate) fn tend(&mut self, now: Instant) -> Result<Option<sled::Db>, StorageError> {
        // sled writes in threads of its own. After one has failed, reads fail too.
        self.db.context.global_error().map_err(failed)?;
        if now < self.look_at {
            return Ok(None);
        }
        if std::mem::take(&mut self.changed) && self.copying.is_none() {
            self.row_count.store(&self.space.directory);
        }
        self.synced.begin().map_err(|error| not_synced(&error))?;
        self.look_at = now + if self.copying.is_some() { SOON } else { LOOK_INTERVAL };
        if self.copying.as_ref().is_some_and(|copying| copying.thread.is_finished()) {
            return Ok(self.take_copy());
        }
        let is_long = || self.row_count.is_outdated() && self.size_on_disk() > FILE_BYTES_MIN;
        if self.copying.is_none() && (self.is_tight || is_long()) {
            self.begin_copy(self.size_on_disk());
            (self.is_tight, self.look_at) = (false, now + SOON);
        }
        Ok(None)
    }

    fn begin_copy(&mut self, length: u64) {
        let shared = Arc::new(Shared::default());
        let (from, space, number) = (self.tree(), Arc::clone(&self.space), self.number + 1);
        let theirs = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("state-copy".to_owned());
        match thread.spawn(move || copy_if_worth(&from, length, &space, number, &theirs)) {
            Ok(thread) => {
                self.copying = Some(Copying { shared, thread });
                self.row_count.begin();
            }
            Err(error) => tracing::warn!(%error, "no thread to copy the state with"),
        }
    }

    fn take_copy(&mut self) -> Option<sled::Db> {
        let Copying { shared, thread } = self.copying.take()?;
        // Look again, even if nothing changes from here on: much may have changed meanwhile.
        self.changed = true;
        let result = thread.join().unwrap_or_else(|_| Err(StorageError::of_state("the thread panicked")));
        let is_whole = shared.copied.lock().take().is_some();
        let Counted { rows, copy } = match result {
            Ok(counted) if is_whole || counted.copy.is_none() => counted,
            result => {
                let error = result.err().map(tracing::field::display);
                tracing::warn!(path = %self.space.directory.display(), error, "the state could not be copied to a shorter file");
                remove_copy(&self.space.directory, self.number + 1);
                self.look_at += if self.is_tight { SOON } else { RETRY };
                self.row_count.end(None);
                return None;
            }
        };
        self.row_count.end(Some(rows));
        let (copy, synced) = copy?;
        self.number += 1;
        self.synced = synced;
        Some(std::mem::replace(&mut self.db, copy))
    }

    /// Removes the database that was replaced. `former` must be the last handle of it.
    pub(crate) fn remove(&mut self, former: sled::Db) {
        let (directory, number) = (self.space.directory.clone(), self.number - 1);
        let remove = move || {
            drop(former);
            if let Err(error) = names::remove_replaced(&directory, number) {
                tracing::warn!(path = %directory.display(), %error, "a state that was replaced could not be removed");
            }
        };
        self.join();
        match std::thread::Builder::new().name("state-remove".to_owned()).spawn(remove) {
            Ok(thread) => self.removing = Some(thread),
            Err(error) => tracing::warn!(%error, "no thread to remove the state with that was replaced"),
        }
    }

    fn join(&mut self) {
        if let Some(removing) = self.removing.take() {
            let _ = removing.join();
        }
    }

    /// Gives up a copy that is under way, and waits for its threads.
    pub(crate) fn stop_copying(&mut self) {
        self.join();
        if let Some(Copying { shared, thread, .. }) = self.copying.take() {
            shared.stop.store(true, Ordering::Relaxed);
            let _ = thread.join();
            shared.copied.lock().take();
            self.row_count.end(None);
        }
    }

    /// Makes the state durable. There must be no other handle of it.
    pub(crate) fn close(mut self) -> Result<(), StorageError> {
        self.stop_copying();
        self.row_count.store(&self.space.directory);
        let StateDb { db, synced, space, .. } = self;
        synced.finish().map_err(|error| not_synced(&error))?;
        state_files::close(db, &space.directory)
    }
}

fn failed(error: sled::Error) -> StorageError {
    StorageError::of_state(format!("state: {error}"))
}

/// For a write to `db` that has failed. Nothing may be written to it afterwards.
fn not_written(db: &sled::Db, error: sled::Error) -> StorageError {
    if db.context.global_error().is_ok() {
        // A large page could not be written to a file of its own. sled would wait for it for ever when it is dropped. So it stays
        // open. If it is the state itself, the store cannot open it again, and the process ends.
        #[expect(clippy::mem_forget, reason = "its drop would never return")]
        std::mem::forget(db.clone());
        IS_ONE_LEFT_OPEN.store(true, Ordering::Relaxed);
    }
    failed(error)
}

fn not_synced(error: &io::Error) -> StorageError {
    StorageError::of_state(format!("state: its file could not be synced: {error}"))
}

/// For the database at `path`, which sled has just opened.
fn open_synced(path: &Path, directory: &Path) -> Result<Synced, StorageError> {
    let file = path.join("db");
    Synced::open(&file, directory)
        .map_err(|error| StorageError::of_state(format!("{}: {error}", file.display())))
}

fn remove_copy(directory: &Path, number: u32) {
    let path = names::path(directory, number);
    // A file that is still open would keep its space.
    let _ = std::fs::File::options().write(true).truncate(true).open(path.join("db"));
    if let Err(error) = names::remove_directory(&path) {
        tracing::warn!(path = %path.display(), %error, "a copy of the state could not be removed");
    }
}

fn copy_if_worth(
    from: &sled::Tree,
    length: u64,
    space: &Space,
    number: u32,
    shared: &Shared,
) -> Result<Counted, StorageError> {
    let (mut rows, mut live) = (0, 0_u64);
    for row in from {
        let (key, value) = row.map_err(failed)?;
        live += (key.len() + value.len()) as u64;
        rows += 1;
        shared.goes_on()?;
    }
    if length < live.saturating_mul(STATE_FACTOR) {
        return Ok(Counted { rows, copy: None });
    }
    if IS_ONE_LEFT_OPEN.load(Ordering::Relaxed) {
        return Err(StorageError::of_state("an earlier copy failed, and only a restart closes it"));
    }
    if !space.look().has_room(live.saturating_mul(COPY_FACTOR), true) {
        return Err(StorageError::of_state("no room for a copy"));
    }
    let path = names::path(&space.directory, number);
    // The rest of a copy that failed is not continued.
    names::remove_directory(&path).map_err(|error| StorageError::of_state(error.to_string()))?;
    let copy = state_files::open_sled(&path)?;
    let synced = open_synced(&path, &space.directory)?;
    *shared.copied.lock() = Some(Copied { into: copy.clone(), next: Some(Vec::new()) });
    while copy_page(from, shared)? {
        shared.goes_on()?;
        if !space.look().has_room(0, true) {
            return Err(StorageError::of_state("no room for it"));
        }
    }
    // Under the lock, because a flush after a failed write would never return.
    shared.copied.lock().as_ref().map(|copied| copied.into.flush()).transpose().map_err(failed)?;
    Ok(Counted { rows, copy: Some((copy, synced)) })
}

/// Copies one page. Returns false if all rows are in the copy already.
fn copy_page(from: &sled::Tree, shared: &Shared) -> Result<bool, StorageError> {
    let began = Instant::now();
    {
        let mut copied = shared.copied.lock();
        let Some(Copied { into, next }) = copied.as_mut() else {
            return Err(StorageError::of_state("the copy could not be written"));
        };
        let Some(first) = next else { return Ok(false) };
        let (mut last, mut rows) = (None, 0);
        for row in from.range(&first[..]..).take(PAGE_ROWS) {
            let (key, value) = row.map_err(failed)?;
            last = Some(after(&key));
            // Not as a batch: while sled applies one, nothing can be read from any database of the process.
            if let Err(error) = into.insert(key, value).map_err(|error| not_written(into, error)) {
                *copied = None;
                return Err(error);
            }
            rows += 1;
        }
        *next = last.filter(|_| rows == PAGE_ROWS);
    }
    // Let the consensus thread have as much time.
    std::thread::sleep(began.elapsed());
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::last_run;

    #[test]
    fn rows_that_were_counted_are_not_counted_by_the_next_start() {
        let directory = tempfile::tempdir().unwrap();
        let open = || StateDb::open(&Space::new(directory.path())).unwrap();
        let mut state = open();
        state.copy_soon();
        let change = |key: u32| (key.to_be_bytes().to_vec(), Some("value".into()));
        state.apply(&(0..100).map(change).collect::<Vec<_>>()).unwrap();
        state.tend(state.look_at).unwrap();
        assert!(state.due().is_some(), "a thread counts");
        while state.due().is_some() {
            let replaced = state.tend(state.look_at).unwrap();
            replaced.into_iter().for_each(|former| state.remove(former));
            std::thread::yield_now();
        }
        state.close().unwrap();
        assert!(!open().row_count.is_outdated());
    }

    #[test]
    fn the_state_can_be_read_while_it_is_copied() {
        // Other tests apply batches.
        if eggs_testkit::passed_alone() {
            return;
        }
        let open = || sled::Config::new().temporary(true).open().unwrap();
        let (state, copy, other) = (open(), open(), open());
        state.insert("key", "value").unwrap();
        let copied = Copied { into: copy.clone(), next: Some(Vec::new()) };
        let shared = Arc::new(Shared { copied: Mutex::new(Some(copied)), ..Shared::default() });
        let from = (*state).clone();
        // sled calls this while it holds the same lock as for a read.
        other.set_merge_operator(move |_: &[u8], _: Option<&[u8]>, _: &[u8]| {
            let (from, shared) = (from.clone(), Arc::clone(&shared));
            let (done, is_done) = mpsc::channel();
            std::thread::spawn(move || done.send(copy_page(&from, &shared).is_ok()));
            assert_eq!(
                is_done.recv_timeout(Duration::from_secs(30)),
                Ok(true),
                "the copy waits for the read"
            );
            None
        });
        other.merge("key", "value").unwrap();
        assert_eq!(copy.get("key").unwrap().unwrap(), "value");
    }

    #[test]
    fn a_copy_that_cannot_write_a_large_page_is_given_up() {
        // Other tests make copies.
        if eggs_testkit::passed_alone() {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let open = |name| state_files::open_sled(&directory.path().join(name)).unwrap();
        let (state, copy) = (open("state"), open("copy"));
        state.insert("key", vec![7; 1 << 20]).unwrap();
        std::fs::remove_dir_all(directory.path().join("copy/blobs")).unwrap();
        let shared = Shared::default();
        *shared.copied.lock() = Some(Copied { into: copy.clone(), next: Some(Vec::new()) });
        assert!(copy_page(&state, &shared).is_err());
        assert!(shared.copied.lock().is_none(), "later changes would be written to it");
        let (done, is_done) = mpsc::channel();
        std::thread::spawn(move || {
            drop(copy);
            done.send(())
        });
        assert_eq!(is_done.recv_timeout(Duration::from_secs(30)), Ok(()), "sled waits for the page");
    }

    #[test]
    fn a_state_that_cannot_be_synced_is_not_vouched_for() {
        let directory = tempfile::tempdir().unwrap();
        let open = || {
            let state = StateDb::open(&Space::new(directory.path())).unwrap();
            last_run::begin(directory.path());
            // Its sync fails.
            StateDb { synced: Synced::open(Path::new("/dev/null"), directory.path()).unwrap(), ..state }
        };
        let mut state = open();
        state.tend(state.look_at).unwrap();
        while last_run::can_be_read_back(directory.path()).unwrap() {
            std::thread::yield_now();
        }
        // The thread that failed may not have ended yet.
        let deadline = Instant::now() + Duration::from_secs(30);
        while state.tend(state.look_at).is_ok() {
            assert!(Instant::now() < deadline, "the store goes on");
        }
        drop(state);
        assert!(open().close().is_err());
        assert!(!directory.path().join("state.clean").exists());
    }
}
