//! Messages that `put`, `get`, `cp` and `sync` print about their copies.

use eggs_trees::path::escape;
use eggs_trees::{Copied, Event, Failed, NotKept, SyncChange};

use crate::failure::{CommandFailure, Outcome, one_line};
use crate::output::{Out, complain, count, size, take_bar};

/// Prints an event of a copy. `flags` names the options that must be added to the command to resume it, as in
/// " with -T".
pub fn print_event(command: &str, event: Event<'_>, flags: &str) {
    let (path, words) = match event {
        Event::Skipped(why) | Event::Warning(why) => return CommandFailure::from(why.clone()).print(command),
        Event::Retrying(why) => {
            return CommandFailure::refused(why.subject(), format_args!("{}; trying again", why.reason()))
                .print(command);
        }
        Event::Overwriting(path) => {
            return CommandFailure::refused(path.display(), "overwriting it").print(command);
        }
        Event::Salvaged { path, missing, .. } => {
            for range in missing {
                let words = format!("missing: {} bytes at offset {}", range.end - range.start, range.start);
                CommandFailure::refused(path, words).print(command);
            }
            return;
        }
        Event::Damaged { path } => (path, "it has lost data, so it is copied again".to_owned()),
        Event::NotKept { path, lacks } => {
            (path, format!("not kept: {}", kinds(lacks).map(|(kind, _)| kind).collect::<Vec<_>>().join(", ")))
        }
        Event::Resumed { path, bytes } => (path, format!("resumed at {}", size(bytes))),
        Event::CheckingPartial { path, bytes } => {
            (path, format!("checking the {} already copied", size(bytes)))
        }
        Event::StartedOver { path, reason } => (path, format!("{reason}; starting over")),
        Event::Interrupted { path, in_cluster } => {
            let within = if in_cluster { " within an hour" } else { "" };
            (path, format!("interrupted; run the same command{flags}{within} to continue"))
        }
        _ => return,
    };
    // Unlike failures, these messages are also printed after a signal, because they may explain how to
    // resume.
    CommandFailure::refused(path, words).line(command).inspect(|line| complain(line));
}

/// Prints the file that an event is about, as `-v` does. The lines go to standard error, because scripts that pass
/// `-v` rely on the output.
pub fn list_file(command: &str, event: Event<'_>) {
    match event {
        // A sync reports its copies as changes too.
        Event::Copied { path } if command != "sync" => complain(&format!("copied {}", one_line(path))),
        Event::Removed { path } if command != "sync" => complain(&format!("removed {path}")),
        Event::Syncing { change, path, is_directory } => {
            complain(&format!(
                "{}{}{}",
                change_mark(change),
                escape(path),
                if is_directory { "/" } else { "" }
            ));
        }
        _ => {}
    }
}

/// Returns the text that precedes a path in the list of a sync's changes.
pub fn change_mark(change: SyncChange) -> &'static str {
    match change {
        SyncChange::Add => "+ ",
        SyncChange::Update => "~ ",
        SyncChange::Remove => "- ",
    }
}

/// Says on a terminal how much a recursive copy has copied.
pub fn print_summary(out: &Out, copied: &Copied) -> Outcome {
    if !out.is_terminal() {
        return Ok(());
    }
    take_bar();
    out.line(format_args!("copied {} ({})", count(copied.files, "file", "files"), size(copied.bytes)))
}

/// Prints how many files were overwritten without being listed, and which attributes were not preserved.
/// Neither is a failure.
pub fn print_remarks(out: &Out, copied: &Copied) {
    let files = |files| count(files, "file", "files");
    if copied.overwritten_same > 0 {
        let files = files(copied.overwritten_same);
        out.remark(format_args!("overwritten: {files} with the same size and time"));
    }
    let lacking = kinds(copied.not_kept)
        .map(|(kind, number)| format!("{kind} of {}", files(number)))
        .collect::<Vec<_>>();
    if !lacking.is_empty() {
        out.remark(format_args!("not kept: {}", lacking.join(", ")));
    }
}

/// Returns each kind of attribute that was not preserved, with the number of affected copies.
fn kinds(not_kept: NotKept) -> impl Iterator<Item = (&'static str, u64)> {
    let all = [
        ("the hard links", not_kept.hard_links),
        ("some extended attributes", not_kept.xattrs),
        ("the owners or permissions", not_kept.access),
        ("the times before 1678 or after 2261", not_kept.times),
        ("the former permissions, owners and times", not_kept.former_attributes),
    ];
    all.into_iter().filter(|(_, number)| *number > 0)
}

/// Prints the remarks about a copy and, if it was recursive, its summary. Converts its result into the command's
/// outcome.
pub fn finish(out: &Out, is_recursive: bool, result: Result<Copied, Failed<Copied>>) -> Outcome {
    let copied = result.as_ref().unwrap_or_else(|failed| failed.summary());
    print_remarks(out, copied);
    if is_recursive && (result.is_ok() || copied.files > 0) {
        print_summary(out, copied)?;
    }
    Ok(result.map(drop)?)
}
