//! Step-by-step tests of what happens to changes when programs close files. `file.rs` checks the same with
//! random schedules.

use std::time::Duration;

use eggs_mount_core::file::handles::{Closer, Opener};
use eggs_mount_core::file::pace::Shape;
use eggs_mount_core::file::plan::Contents;
use eggs_mount_core::file::publish::Version;
use eggs_mount_core::file::{Event, FileCore, Newest, Output, Rules, WriteKind};
use eggs_mount_core::{Errno, HandleId, RequestId};
use eggs_proto::{InodeId, InodeType, ShardId};

const FILE: HandleId = HandleId(1);
const CLOSE: RequestId = RequestId(1);
const RELEASE: RequestId = RequestId(2);
const MIB: u64 = 1 << 20;
const HOUR: u64 = 3600;
const RULES: Rules = Rules { stream_after: u64::MAX, whole_files: false };
const KILLED: Closer = Closer::Exiting { signal: 9, opener_has_it: false };

fn version(number: u64, size: u64) -> Version {
    Version { inode: InodeId::new(InodeType::File, ShardId(1), number), size }
}

fn publishes(outputs: &[Output]) -> bool {
    outputs.iter().any(|output| matches!(output, Output::Publish(_)))
}

fn buries(outputs: &[Output]) -> bool {
    outputs.iter().any(|output| matches!(output, Output::Bury(Contents::Plan(_))))
}

/// Applies an event and asserts that it produces no output.
fn quietly(core: &mut FileCore, event: Event) {
    let outputs = core.step(event);
    assert!(outputs.is_empty(), "{outputs:?}");
}

/// Returns a file of `size` bytes to which a program has written five bytes, at the beginning or at the end.
fn written(size: u64, appends: bool) -> FileCore {
    let mut core = FileCore::new(Some(version(1, size)), RULES);
    let opener = Opener { thread: 7, writes: true, appends, ..Opener::default() };
    quietly(&mut core, Event::Opened { handle: FILE, opener });
    let to = core.place(0, 5, if appends { WriteKind::Append } else { WriteKind::AtOffset }).unwrap();
    quietly(&mut core, Event::Wrote { handle: FILE, to, shape: Shape::Record });
    core
}

fn close(core: &mut FileCore, request: RequestId, closer: Closer) -> Vec<Output> {
    core.step(Event::Flushed { request, handle: FILE, closer: Some(closer) })
}

/// Returns a file that the program has closed, and whose publication it is waiting for.
fn closed(appends: bool) -> FileCore {
    let mut core = written(9, appends);
    assert!(publishes(&close(&mut core, CLOSE, Closer::DONE)));
    core
}

/// Returns the event that another mount has published a version under the name.
fn changed(is_same_file: bool) -> Event {
    Event::Changed(Some(Newest { version: version(2, 20), is_same_file }))
}

#[test]
fn close_does_not_publish_while_another_program_is_writing() {
    let mut core = FileCore::new(Some(version(1, 9)), RULES);
    let [writer, other] = [HandleId(1), HandleId(2)];
    for (handle, thread) in [(writer, 7), (other, 8)] {
        let opener = Opener { thread, writes: true, ..Opener::default() };
        assert!(core.step(Event::Opened { handle, opener }).is_empty());
    }
    let to = core.place(0, 5, WriteKind::AtOffset).unwrap();
    assert!(core.step(Event::Wrote { handle: writer, to, shape: Shape::Record }).is_empty());
    let mut flush = |handle, n| {
        let request = RequestId(n);
        let closer = Some(Closer::DONE);
        core.step(Event::Flushed { request, handle, closer })
    };
    assert_eq!(flush(other, 1), [Output::Reply { request: RequestId(1), result: Ok(()) }]);
    assert!(matches!(flush(writer, 2)[..], [Output::Publish(_)]));
}

#[test]
fn failed_close_does_not_overwrite_newer_contents_later() {
    for (appends, has_failed, is_published) in
        [(false, false, true), (false, true, false), (true, true, true)]
    {
        let mut core = closed(appends);
        if has_failed {
            quietly(&mut core, Event::GaveUp { request: CLOSE });
        }
        quietly(&mut core, Event::Released { request: RELEASE, handle: FILE });
        let outputs = core.step(changed(true));
        assert_eq!((publishes(&outputs), buries(&outputs)), (is_published, !is_published), "{outputs:?}");
        let is_told = outputs.contains(&Output::Reply { request: RELEASE, result: Err(Errno::STALE) });
        assert_eq!(is_told, !is_published);
    }
}

#[test]
fn delayed_background_publication_does_not_overwrite_newer_contents() {
    for is_delayed in [false, true] {
        let mut core = written(9, false);
        // A descriptor closed by `exec` is published on release.
        assert!(!publishes(&close(&mut core, CLOSE, Closer::InExec { has_another: false })));
        assert!(publishes(&core.step(Event::Released { request: RELEASE, handle: FILE })));
        if is_delayed {
            quietly(&mut core, Event::Delayed);
        }
        let outputs = core.step(changed(true));
        assert_eq!((publishes(&outputs), buries(&outputs)), (!is_delayed, is_delayed), "{outputs:?}");
    }
}

#[test]
fn file_can_be_saved_again_after_a_failed_close() {
    let mut core = closed(false);
    quietly(&mut core, Event::GaveUp { request: CLOSE });
    // Another descriptor is still open. The written data is kept, and the next close is newer than the other
    // mount's version.
    quietly(&mut core, changed(true));
    assert!(publishes(&close(&mut core, RequestId(3), Closer::DONE)));
    assert!(publishes(&core.step(changed(true))));
}

#[test]
fn writes_to_a_replaced_file_can_be_undeleted() {
    // The program waits for its close, and then releases the file.
    let mut core = closed(false);
    let outputs = core.step(changed(false));
    assert!(outputs.contains(&Output::Reply { request: CLOSE, result: Err(Errno::STALE) }));
    assert!(!buries(&outputs), "it may go on with the file");
    assert!(buries(&core.step(Event::Released { request: RELEASE, handle: FILE })));
    // The program has released the file before the conflict.
    let mut core = closed(false);
    quietly(&mut core, Event::Released { request: RELEASE, handle: FILE });
    assert!(buries(&core.step(changed(false))));
}

#[test]
fn exec_does_not_wait_for_a_publication() {
    let mut core = closed(false);
    let answer = [Output::Reply { request: RequestId(3), result: Ok(()) }];
    assert_eq!(close(&mut core, RequestId(3), Closer::InExec { has_another: false }), answer);
}

#[test]
fn log_publication_interval_grows_with_file_size() {
    for (size, since, is_due) in [
        (10, 0, true),
        (1000, 59, false),
        (1000, 60, true),
        (4 * MIB, 250, false),
        (4 * MIB, 260, true),
        (1024 * MIB, 18 * HOUR, false),
        (1024 * MIB, 19 * HOUR, true),
    ] {
        let due = Event::LogsDue { since: Duration::from_secs(since), shares: false };
        let mut core = written(size, true);
        assert_eq!(publishes(&core.step(due.clone())), is_due, "{size} bytes after {since} s");
        // A file that is not a log is not published before its close.
        quietly(&mut written(size, false), due);
    }
}

#[test]
fn refused_log_publication_is_retried() {
    let mut core = written(1000, true);
    let due = |since| Event::LogsDue { since: Duration::from_secs(since), shares: false };
    assert!(publishes(&core.step(due(60))));
    quietly(&mut core, Event::Refused(Errno::NOSPC));
    quietly(&mut core, due(5));
    assert!(publishes(&core.step(due(60))));
}

/// Returns a file of `size` bytes that a program has opened with `O_TRUNC`, or a newly created file.
fn emptied(size: Option<u64>, rules: Rules) -> FileCore {
    let mut core = FileCore::new(Some(version(1, size.unwrap_or(0))), rules);
    let opener =
        Opener { thread: 7, writes: true, empties: true, creates: size.is_none(), ..Opener::default() };
    quietly(&mut core, Event::Opened { handle: FILE, opener });
    if size.is_some() {
        quietly(&mut core, Event::Resized { handle: Some(FILE), size: 0 });
    }
    core
}

fn write(core: &mut FileCore) {
    let to = core.place(core.size(), 5, WriteKind::AtOffset).unwrap();
    quietly(core, Event::Wrote { handle: FILE, to, shape: Shape::Record });
}

#[test]
fn writes_of_a_killed_writer_are_kept_unless_they_destroy_older_contents() {
    for (size, is_synced, whole_files, is_kept) in [
        (None, false, false, true),
        (Some(0), false, false, true),
        (Some(9), false, false, false),
        (Some(9), true, false, true),
        (None, false, true, false),
        (None, true, true, false),
        (Some(9), true, true, true),
    ] {
        let mut core = emptied(size, Rules { whole_files, ..RULES });
        if is_synced {
            write(&mut core);
            assert!(publishes(&core.step(Event::Synced { request: RequestId(3) })));
            let _ = core.step(Event::Published(version(2, 5)));
        }
        write(&mut core);
        let case = format!("{size:?} {is_synced} {whole_files}");
        assert_eq!(publishes(&close(&mut core, CLOSE, KILLED)), is_kept, "{case}");
        assert_eq!(
            buries(&core.step(Event::Released { request: RELEASE, handle: FILE })),
            !is_kept,
            "{case}"
        );
    }
    assert!(publishes(&close(&mut written(9, false), CLOSE, KILLED)), "a change in place");
}

#[test]
fn close_by_an_unknown_process_does_not_publish_an_empty_file() {
    for size in [None, Some(9)] {
        let mut core = emptied(size, RULES);
        assert!(!publishes(&close(&mut core, CLOSE, Closer::Unknown)));
        write(&mut core);
        assert!(publishes(&close(&mut core, CLOSE, Closer::Unknown)));
        // `: > f`
        let mut core = emptied(size, RULES);
        assert!(!publishes(&close(&mut core, CLOSE, Closer::Unknown)));
        assert!(publishes(&core.step(Event::Released { request: RELEASE, handle: FILE })));
    }
}

#[test]
fn closing_an_empty_file_removed_by_another_host_succeeds() {
    let mut core = emptied(None, RULES);
    assert!(publishes(&close(&mut core, CLOSE, Closer::DONE)));
    assert_eq!(core.step(Event::Changed(None)), [Output::Reply { request: CLOSE, result: Ok(()) }]);
}

#[test]
fn closing_an_empty_exclusive_file_fails_if_another_host_has_had_its_name() {
    for conflict in [Event::Changed(None), changed(false)] {
        let mut core = FileCore::new(Some(version(1, 0)), RULES);
        let opener =
            Opener { thread: 7, writes: true, creates: true, is_claim_pending: true, ..Opener::default() };
        quietly(&mut core, Event::Opened { handle: FILE, opener });
        assert!(publishes(&close(&mut core, CLOSE, Closer::DONE)));
        assert!(core.step(conflict).contains(&Output::Reply { request: CLOSE, result: Err(Errno::STALE) }));
    }
}

#[test]
fn program_killed_during_open_leaves_existing_contents_intact() {
    let release = |mut core: FileCore| core.step(Event::Released { request: RELEASE, handle: FILE });
    assert!(!publishes(&release(emptied(Some(9), RULES))));
    assert!(release(emptied(None, Rules { whole_files: true, ..RULES })).contains(&Output::Remove));
}

#[test]
fn unnamed_file_is_published_only_when_linked_to_a_free_name() {
    let mut core = FileCore::unnamed(RULES);
    let opener = Opener { thread: 7, writes: true, creates: true, ..Opener::default() };
    quietly(&mut core, Event::Opened { handle: FILE, opener });
    let to = core.place(0, 5, WriteKind::AtOffset).unwrap();
    quietly(&mut core, Event::Wrote { handle: FILE, to, shape: Shape::Record });
    let request = RequestId(3);
    let taken = Errno::EXIST;
    for (end, result) in [(Event::Refused(taken), Err(taken)), (Event::Published(version(1, 5)), Ok(()))] {
        assert_eq!(core.step(Event::Synced { request }), [Output::Reply { request, result: Ok(()) }]);
        assert!(publishes(&core.step(Event::Named { request })));
        assert!(core.step(end).contains(&Output::Reply { request, result }));
        assert_eq!((core.is_named(), core.size()), (result.is_ok(), 5));
    }
}

const ROUND_ENDS: Event = Event::LogsDue { since: Duration::ZERO, shares: true };
const LINE: &[u8] = b"epoch 1: loss 0.5\n";

/// Makes the writes of each round at the end of the file. Returns a `+` for each round that ends with a
/// publication, otherwise a `-`.
fn shown(core: &mut FileCore, rounds: &[&[&[u8]]]) -> String {
    let mut shown = String::new();
    for (writes, number) in rounds.iter().zip(2..) {
        for data in *writes {
            let to = core.place(core.size(), data.len() as u64, WriteKind::AtOffset).unwrap();
            quietly(core, Event::Wrote { handle: FILE, to, shape: Shape::of(data) });
        }
        shown.push(if publishes(&core.step(ROUND_ENDS)) { '+' } else { '-' });
        let _ = core.step(Event::Published(version(number, core.size())));
    }
    shown
}

#[test]
fn program_output_is_published_while_growing_but_copies_are_not() {
    let text = LINE.repeat(2000);
    let buffer = &text[..4096];
    let block = &text[..16384];
    let packet = &[1; 1448][..];
    let record = &[1; 60][..];
    let new = |rounds: &[&[&[u8]]]| shown(&mut emptied(None, RULES), rounds);
    assert_eq!(new(&[&[], &[LINE], &[], &[LINE; 20_000]]), "-+-+", "lines");
    assert_eq!(new(&[&[&[b'x'; 1000][..], b"\n"].repeat(200)]), "+", "lines in two writes");
    assert_eq!(new(&[&[buffer], &[buffer], &[&text]]), "+++", "buffered output");
    assert_eq!(new(&[&[record], &[], &[record], &[record]]), "--++", "records");
    assert_eq!(new(&[&[block; 99], &[LINE]]), "-+", "lines after a burst");
    assert_eq!(new(&[&[buffer; 99], &[buffer], &[buffer], &[buffer]]), "---+", "buffers after a burst");
    assert_eq!(new(&[&[buffer; 99], &[buffer], &[], &[], &[]]), "-----", "a copy that stalls");
    assert_eq!(new(&[&[block, buffer][..]; 5]), "-----", "a slow copy of text");
    assert_eq!(new(&[&[packet, record][..]; 5]), "-----", "a slow download");
    assert!(publishes(&written(1024 * MIB, true).step(ROUND_ENDS)), "a log of any size");
    assert_eq!(shown(&mut written(9, false), &[&[LINE], &[LINE]]), "--", "a change in place");
}

#[test]
fn preview_becomes_final_only_after_more_output_sync_or_close() {
    let previewed = || {
        let mut core = emptied(Some(9), RULES);
        assert_eq!(shown(&mut core, &[&[LINE], &[]]), "+-");
        core
    };
    let kill = |core: &mut FileCore| {
        assert!(!publishes(&close(core, CLOSE, KILLED)));
        core.step(Event::Released { request: RELEASE, handle: FILE })
    };
    let mut core = previewed();
    let outputs = kill(&mut core);
    assert!(buries(&outputs) && outputs.contains(&Output::Backdate) && publishes(&outputs), "{outputs:?}");
    assert_eq!(core.size(), 9);
    assert!(!publishes(&core.step(changed(true))), "another mount has saved the file since");

    let mut grown = previewed();
    let mut synced = previewed();
    let mut closed = previewed();
    assert_eq!(shown(&mut grown, &[&[LINE]]), "+");
    let _ = synced.step(Event::Synced { request: RequestId(3) });
    let _ = close(&mut closed, RequestId(3), Closer::DONE);
    for mut core in [grown, synced, closed] {
        let outputs = kill(&mut core);
        assert!(!buries(&outputs) && !publishes(&outputs) && !core.has_preview(), "{outputs:?}");
    }

    for size in [None, Some(9)] {
        let mut whole = emptied(size, Rules { whole_files: true, ..RULES });
        assert_eq!(shown(&mut whole, &[&[LINE], &[LINE]]), "--");
    }
    // Neither a round nor a lock handover publishes the partial writes of a killed writer.
    let mut core = emptied(Some(9), RULES);
    assert_eq!(shown(&mut core, &[&[LINE]]), "+");
    write(&mut core);
    assert!(!publishes(&close(&mut core, CLOSE, KILLED)));
    quietly(&mut core, ROUND_ENDS);
    assert!(!publishes(&core.step(Event::HandedOver { request: RequestId(3) })));
}

#[test]
fn changes_under_a_lost_lock_are_never_published() {
    assert!(buries(&written(9, false).step(Event::LockLost)));
    for end in [changed(true), Event::Refused(Errno::IO), Event::Published(version(2, 9))] {
        let mut core = closed(false);
        write(&mut core);
        quietly(&mut core, Event::Synced { request: RequestId(3) });
        quietly(&mut core, Event::LockLost);
        let outputs = core.step(end);
        assert!(buries(&outputs) && !publishes(&outputs) && !core.is_changed(), "{outputs:?}");
        assert!(outputs.contains(&Output::Reply { request: RequestId(3), result: Err(Errno::IO) }));
    }
}
