//! Exposes an object's S3 metadata in mounts and local copies (ADR 0059).
//!
//! Programs copy only the extended attributes that they can list, and local file systems do not store names
//! that begin with `eggs.`. These attributes therefore have aliases in the user namespace. An alias is not
//! removed when its file changes, and editors copy it along. For that reason the alias of the S3 record
//! (ETag, checksums and headers) begins with a stamp, the file's modification time, and is valid only for a
//! file with that time.
//!
//! A mount stores the stamp, because programs such as rsync and tar set the time last. Until the time is set,
//! the notes (the S3 metadata attributes) are *waiting*. Readers never see notes without a valid record.
//!
//! Clients [`settle`] what they read. Shards call [`confirm`], [`drop_waiting`] and [`outdate`] in `apply`,
//! so changing these functions requires a new feature level.

use bytes::Bytes;

use crate::Time;
use crate::properties::{NOTED, RECORD, TAGS, Xattrs, drop_notes, take_notes};

/// The stored name of each S3 metadata attribute, with the alias that programs see.
const ALIASES: [(&str, &str); 3] =
    [(RECORD, "user.eggsfs.s3"), (NOTED, "user.eggsfs.s3.noted"), (TAGS, "user.eggsfs.s3.tags")];
/// Prefix of the names under which a client passes the hidden S3 metadata attributes (notes) of an empty file
/// to a mount. Names with this prefix are never stored.
pub const HIDDEN: &[u8] = b"eggs.hidden.";
const SECOND: i64 = 1_000_000_000;

/// Returns the alias of a stored name, if it has one.
pub fn alias_of(stored: &[u8]) -> Option<&'static [u8]> {
    ALIASES.iter().find(|(name, _)| name.as_bytes() == stored).map(|(_, alias)| alias.as_bytes())
}

/// Maps a name that a program uses to the name that is stored.
pub fn stored_name(shown: &Bytes) -> Bytes {
    ALIASES.iter().find(|(_, alias)| shown == alias).map_or_else(|| shown.clone(), |&(name, _)| name.into())
}

/// Returns the value that programs see for the stored attribute `name`. `mtime` is `None` for a directory,
/// which has no contents to describe.
pub fn shown_value(name: &[u8], settled: &Bytes, mtime: Option<Time>) -> Bytes {
    if name != RECORD.as_bytes() {
        return settled.clone();
    }
    [format!("{} ", stamp(mtime)).as_bytes(), settled].concat().into()
}

fn stamp(mtime: Option<Time>) -> i64 {
    mtime.map_or(0, |time| time.0.cast_signed())
}

/// Strips the leading timestamp from an S3 record if it matches the file's modification time, either exactly
/// or truncated to seconds (as tar does). Returns false if the timestamp does not match.
pub fn confirm(record: &mut Bytes, mtime: Option<Time>) -> bool {
    let digits = record.iter().take_while(|byte| byte.is_ascii_digit() || **byte == b'-').count();
    let stamped = std::str::from_utf8(&record[..digits]).ok().and_then(|text| text.parse::<i64>().ok());
    let Some(stamped) = stamped.filter(|_| record.get(digits) == Some(&b' ')) else { return true };
    let fits = [stamped, stamped - stamped % SECOND].contains(&stamp(mtime));
    if fits {
        *record = record.slice(digits + 1..);
    }
    fits
}

/// Strips the timestamp from the S3 record, and removes the S3 metadata attributes (notes) if there is no
/// valid record. Returns the removed attributes.
pub fn settle(xattrs: &mut Xattrs, mtime: Option<Time>) -> Xattrs {
    let holds = match xattrs.iter_mut().find(|(name, _)| name == RECORD) {
        Some((_, record)) => confirm(record, mtime),
        None => xattrs.iter().all(|(name, _)| name != NOTED),
    };
    if holds { Xattrs::new() } else { take_notes(xattrs) }
}

/// Returns whether the S3 record has a timestamp that does not match the file's modification time.
fn are_waiting(xattrs: &Xattrs, mtime: Time) -> bool {
    xattrs.iter().any(|(name, record)| name == RECORD && !confirm(&mut record.clone(), Some(mtime)))
}

/// Removes the S3 metadata attributes (notes) that still wait for a matching modification time, because new
/// ones are replacing them.
pub fn drop_waiting(xattrs: &mut Xattrs, mtime: Time) {
    if are_waiting(xattrs, mtime) {
        drop_notes(xattrs);
    }
}

/// Removes the S3 metadata attributes (notes) of a file whose contents are being replaced. `mtime` is the
/// file's previous modification time.
///
/// Notes that still wait for a matching modification time are kept, because tar sets them before it writes.
/// [`NOTED`] is kept too: `rsync -X --inplace` sets all short attributes again after writing, and only that
/// list shows which of them are notes.
pub fn outdate(xattrs: &mut Xattrs, mtime: Time) {
    if are_waiting(xattrs, mtime) {
        return;
    }
    let notes = take_notes(xattrs);
    xattrs.extend(notes.into_iter().filter(|(name, _)| name == NOTED));
    xattrs.sort();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::properties::noted;

    fn object(record: &'static str) -> Xattrs {
        let metadata = ("user.iv".into(), "1".into());
        let list = noted(std::slice::from_ref(&metadata)).unwrap();
        vec![(RECORD.into(), record.into()), list, metadata]
    }

    #[test]
    fn stale_s3_metadata_copied_back_after_a_write_stays_hidden() {
        // rsync sets the list only if it is short.
        for first in [1, 2] {
            let mut xattrs = object("{}");
            outdate(&mut xattrs, Time(7));
            xattrs.extend_from_slice(&object("{}")[first..]);
            xattrs.push(("user.own".into(), "1".into()));
            settle(&mut xattrs, Some(Time(8)));
            assert_eq!(xattrs, [(Bytes::from("user.own"), Bytes::from("1"))]);
        }
    }

    #[test]
    fn copied_s3_metadata_is_kept_only_if_the_write_came_after_its_mtime() {
        for (written_at, kept) in [(8, object("{}")), (7, Xattrs::new())] {
            let mut xattrs = object("7 {}");
            outdate(&mut xattrs, Time(written_at));
            settle(&mut xattrs, Some(Time(7)));
            assert_eq!(xattrs, kept, "{written_at}");
        }
    }

    #[test]
    fn copied_s3_metadata_is_valid_only_with_matching_mtime() {
        let stored: Xattrs = vec![(RECORD.into(), "{}".into()), ("user.md5".into(), "1 2".into())];
        let show = |(name, value): &(Bytes, Bytes)| {
            (name.clone(), shown_value(name, value, Some(Time(7_000_000_005))))
        };
        for (mtime, holds) in [(7_000_000_005, true), (7_000_000_000, true), (7_000_000_006, false)] {
            let mut copied = stored.iter().map(show).collect::<Vec<_>>();
            settle(&mut copied, Some(Time(mtime)));
            assert_eq!(copied, if holds { &stored[..] } else { &[] }, "{mtime}");
        }
    }
}
