//! What becomes of changes when programs close files, step by step. `file.rs` checks the same at random.

use std::time::Duration;

use eggs_mount_core::file::handles::{Closer, Opener};
use eggs_mount_core::file::plan::Contents;
use eggs_mount_core::file::publish::Version;
use eggs_mount_core::file::{Event, FileCore, Newest, Output, Rules};
use eggs_mount_core::{Errno, HandleId, RequestId};
use eggs_proto::{InodeId, InodeType, ShardId};

const FILE: HandleId = HandleId(1);
const CLOSE: RequestId = RequestId(1);
const RELEASE: RequestId = RequestId(2);
const MIB: u64 = 1 << 20;
const HOUR: u64 = 3600;

fn version(number: u64, size: u64) -> Version {
    Version { inode: InodeId::new(InodeType::File, ShardId(1), number), size }
}

fn publishes(outputs: &[Output]) -> bool {
    outputs.iter().any(|output| matches!(output, Output::Publish(_)))
}

fn buries(outputs: &[Output]) -> bool {
    outputs.iter().any(|output| matches!(output, Output::Bury(Contents::Plan(_))))
}

/// Something has happened, and nothing follows from it.
fn quietly(core: &mut FileCore, event: Event) {
    let outputs = core.step(event);
    assert!(outputs.is_empty(), "{outputs:?}");
}

/// A program has written five bytes to a file of `size` bytes, at its beginning or at its end.
fn written(size: u64, appends: bool) -> FileCore {
    let mut core = FileCore::new(Some(version(1, size)), Rules { stream_after: u64::MAX });
    let opener = Opener { thread: 7, writes: true, appends, ..Opener::default() };
    quietly(&mut core, Event::Opened { handle: FILE, opener });
    let to = core.place(FILE, 0, 5).unwrap();
    quietly(&mut core, Event::Wrote { handle: FILE, to });
    core
}

fn close(core: &mut FileCore, request: RequestId, closer: Closer) -> Vec<Output> {
    core.step(Event::Flushed { request, handle: FILE, closer: Some(closer) })
}

/// The program has closed it, and waits until it is published.
fn closed(appends: bool) -> FileCore {
    let mut core = written(9, appends);
    assert!(publishes(&close(&mut core, CLOSE, Closer::UNSEEN)));
    core
}

/// Another mount has published something under the name.
fn changed(is_same_file: bool) -> Event {
    Event::Changed(Some(Newest { version: version(2, 20), is_same_file }))
}

#[test]
fn a_close_does_not_publish_what_another_program_still_writes() {
    let mut core = FileCore::new(Some(version(1, 9)), Rules { stream_after: 12 });
    let [writer, other] = [HandleId(1), HandleId(2)];
    for (handle, thread) in [(writer, 7), (other, 8)] {
        let opener = Opener { thread, writes: true, ..Opener::default() };
        assert!(core.step(Event::Opened { handle, opener }).is_empty());
    }
    let to = core.place(writer, 0, 5).unwrap();
    assert!(core.step(Event::Wrote { handle: writer, to }).is_empty());
    let mut flush = |handle, n| {
        let (request, closer) = (RequestId(n), Some(Closer::UNSEEN));
        core.step(Event::Flushed { request, handle, closer })
    };
    assert_eq!(flush(other, 1), [Output::Reply { request: RequestId(1), result: Ok(()) }]);
    assert!(matches!(flush(writer, 2)[..], [Output::Publish(_)]));
}

#[test]
fn a_close_that_has_failed_does_not_replace_newer_contents_later() {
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
fn what_no_program_waits_for_does_not_replace_newer_contents_after_an_outage() {
    for is_delayed in [false, true] {
        let mut core = written(9, false);
        // What `exec` closes is published by the release.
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
fn a_program_whose_close_has_failed_can_save_the_file_again() {
    let mut core = closed(false);
    quietly(&mut core, Event::GaveUp { request: CLOSE });
    // Another descriptor is left. What was written stays, and the next close is newer than what the other mount has saved.
    quietly(&mut core, changed(true));
    assert!(publishes(&close(&mut core, RequestId(3), Closer::UNSEEN)));
    assert!(publishes(&core.step(changed(true))));
}

#[test]
fn what_was_written_to_a_file_that_was_replaced_can_be_undeleted() {
    // The program waits for its close, and then lets go of the file.
    let mut core = closed(false);
    let outputs = core.step(changed(false));
    assert!(outputs.contains(&Output::Reply { request: CLOSE, result: Err(Errno::STALE) }));
    assert!(!buries(&outputs), "it may go on with the file");
    assert!(buries(&core.step(Event::Released { request: RELEASE, handle: FILE })));
    // It has let go of it before.
    let mut core = closed(false);
    quietly(&mut core, Event::Released { request: RELEASE, handle: FILE });
    assert!(buries(&core.step(changed(false))));
}

#[test]
fn exec_waits_for_no_publication() {
    let mut core = closed(false);
    let answer = [Output::Reply { request: RequestId(3), result: Ok(()) }];
    assert_eq!(close(&mut core, RequestId(3), Closer::InExec { has_another: false }), answer);
}

#[test]
fn logs_are_published_as_often_as_they_are_worth_a_copy() {
    for (size, since, is_due) in [
        (10, 0, true),
        (1000, 59, false),
        (1000, 60, true),
        (4 * MIB, 250, false),
        (4 * MIB, 260, true),
        (1024 * MIB, 18 * HOUR, false),
        (1024 * MIB, 19 * HOUR, true),
    ] {
        let due = Event::LogsDue { since: Duration::from_secs(since) };
        let mut core = written(size, true);
        assert_eq!(publishes(&core.step(due.clone())), is_due, "{size} bytes after {since} s");
        // Nothing else is published before its close.
        quietly(&mut written(size, false), due);
    }
}

#[test]
fn a_log_that_was_refused_is_tried_again() {
    let mut core = written(1000, true);
    let due = |since| Event::LogsDue { since: Duration::from_secs(since) };
    assert!(publishes(&core.step(due(60))));
    quietly(&mut core, Event::Refused(Errno::NOSPC));
    quietly(&mut core, due(5));
    assert!(publishes(&core.step(due(60))));
}
