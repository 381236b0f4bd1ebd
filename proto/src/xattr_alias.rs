//! How mounts and local copies show what S3 knows of an object (ADR 0059).
//!
//! Programs copy only extended attributes that they can list, and local file systems store no name that begins with `eggs.`. So these
//! attributes have aliases among those of users. Nothing removes an alias when its file changes, and editors pass it on. So the
//! record's alias begins with a stamp, the file's modification time, and holds only for a file with that time.
//!
//! A mount stores the stamp, since programs such as rsync set the time last. Clients [`settle`] what they read, and shards [`confirm`] it
//! in `apply`, so a change of these needs a new level.

use bytes::Bytes;

use crate::Time;
use crate::properties::{NOTED, RECORD, TAGS, Xattrs, drop_notes};

/// Each stored name with its alias.
const ALIASES: [(&str, &str); 3] =
    [(RECORD, "user.eggsfs.s3"), (NOTED, "user.eggsfs.s3.noted"), (TAGS, "user.eggsfs.s3.tags")];
const SECOND: i64 = 1_000_000_000;

/// The alias of a stored name, if it has one.
pub fn alias_of(stored: &[u8]) -> Option<&'static [u8]> {
    ALIASES.iter().find(|(name, _)| name.as_bytes() == stored).map(|(_, alias)| alias.as_bytes())
}

/// The name that is stored for one that a program uses.
pub fn stored_name(shown: &Bytes) -> Bytes {
    ALIASES.iter().find(|(_, alias)| shown == alias).map_or_else(|| shown.clone(), |&(name, _)| name.into())
}

/// The value that programs see of the stored attribute `name`. `mtime` is `None` for a directory, which has no contents to describe.
pub fn shown_value(name: &[u8], settled: &Bytes, mtime: Option<Time>) -> Bytes {
    if name != RECORD.as_bytes() {
        return settled.clone();
    }
    [format!("{} ", stamp(mtime)).as_bytes(), settled].concat().into()
}

fn stamp(mtime: Option<Time>) -> i64 {
    mtime.map_or(0, |time| time.0.cast_signed())
}

/// Takes the stamp off a record if the file has that time, or only its seconds, as after tar. Returns false if it has another.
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

/// Leaves no stamp: it is confirmed, or all notes about the contents are removed.
pub fn settle(xattrs: &mut Xattrs, mtime: Option<Time>) {
    if xattrs.iter_mut().any(|(name, value)| *name == RECORD && !confirm(value, mtime)) {
        drop_notes(xattrs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_hold_only_with_their_time() {
        let stored: Xattrs = vec![(RECORD.into(), "{}".into()), ("user.md5".into(), "1 2".into())];
        let show = |(name, value): &(Bytes, Bytes)| {
            (name.clone(), shown_value(name, value, Some(Time(7_000_000_005))))
        };
        for (mtime, holds) in [(7_000_000_005, true), (7_000_000_000, true), (7_000_000_006, false)] {
            let mut copied = Vec::from_iter(stored.iter().map(show));
            settle(&mut copied, Some(Time(mtime)));
            assert_eq!(copied, if holds { &stored[..] } else { &[] }, "{mtime}");
        }
    }
}
