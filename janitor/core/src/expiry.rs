//! Decides which files the `expire` policy deletes, and when (ADR 0082).
//!
//! Programs set modification times at will, and `cp -p` preserves old ones. A file's age therefore counts
//! from when its path got its contents, like `Last-Modified` in S3.

use eggs_proto::properties::touched_at;
use eggs_proto::retention::ALL_TIME;
use eggs_proto::{InodeId, Time, pb};

use crate::places::Places;

/// The value of `expire` that is in force in a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EffectiveExpiry {
    /// The age at which files expire, or [`ALL_TIME`] if nothing expires.
    pub age_ns: u64,
    /// When a replaced value of the `expire` policy stops applying, or `Time::MAX` if there is no such value.
    pub changes_at: Time,
}

impl EffectiveExpiry {
    /// Returns the `expire` value that is in force in a directory. A replaced value still applies for a day,
    /// and the longest value wins. `places` must not be [`missing`](Places::missing) any data for the
    /// directory.
    pub fn of(places: &Places, directory: InodeId, now: Time) -> EffectiveExpiry {
        let mut values = places.expire_values(directory);
        values.retain(|said| said.left == Time::MAX && said.ends > now);
        EffectiveExpiry {
            age_ns: values.iter().map(|said| said.value).max().unwrap_or(ALL_TIME),
            changes_at: values.iter().map(|said| said.ends).min().unwrap_or(Time::MAX),
        }
    }
}

/// The expiry decision for a directory entry that has not been deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Stays,
    Later(Time),
    /// The name is unlinked if it still leads to this inode (JA-16).
    Due {
        expected: InodeId,
    },
}

/// Decides whether an entry, which was listed with its attributes, has expired. `placed_at` is the latest
/// `created_at` among the entries of its ancestor directories.
pub fn judge(entry: &pb::Entry, placed_at: Time, age_ns: u64, now: Time) -> Verdict {
    let target = InodeId(entry.target);
    let Some(file) = &entry.attributes else { return Verdict::Stays };
    // A socket or a pipe is in use for as long as a program has it open, and its times do not show that.
    let is_special = InodeId(file.inode).special_file().is_some();
    if age_ns == ALL_TIME || target.is_directory() || is_special || entry.placeholder || entry.locked_by != 0
    {
        return Verdict::Stays;
    }
    // The entries of a hard-linked file do not change when it gets a new version, so use the file's creation
    // time too.
    let written_at = Time(entry.created_at.max(file.created_at));
    let modified_at = written_at.max(placed_at).max(touched_at(Time(file.mtime), Time(file.changed_at)));
    match eggs_proto::retention::expires_at(modified_at, age_ns) {
        due_at if due_at <= now => Verdict::Due { expected: target },
        due_at => Verdict::Later(due_at),
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::{InodeType, ShardId};

    use super::*;

    const HOUR: u64 = 3_600_000_000_000;

    fn entry(kind: InodeType, named: u64, made: u64, mtime: u64, changed: u64) -> pb::Entry {
        let target = InodeId::new(kind, ShardId(1), 7).0;
        let attributes = pb::Attributes {
            inode: target,
            created_at: made * HOUR,
            mtime: mtime * HOUR,
            changed_at: changed * HOUR,
            ..Default::default()
        };
        pb::Entry { target, created_at: named * HOUR, attributes: Some(attributes), ..Default::default() }
    }

    #[test]
    fn age_counts_from_when_the_path_got_its_contents() {
        for (what, named, made, mtime, changed, placed, due) in [
            ("written", 10, 10, 10, 10, 1, 15),
            ("copied with an old time", 10, 10, 1, 10, 1, 15),
            ("moved in or undeleted", 20, 10, 10, 10, 1, 25),
            ("in a directory that was moved in", 10, 10, 10, 10, 30, 35),
            ("written through another hard link", 10, 40, 1, 40, 1, 45),
            ("touched", 10, 10, 50, 50, 1, 55),
            ("given another mode", 10, 10, 10, 50, 1, 15),
            ("dated in the future", 10, 10, 900, 10, 1, 15),
        ] {
            let entry = entry(InodeType::File, named, made, mtime, changed);
            let at = |now| judge(&entry, Time(placed * HOUR), 5 * HOUR, Time(now));
            assert_eq!(at(due * HOUR - 1), Verdict::Later(Time(due * HOUR)), "{what}");
            assert_eq!(at(due * HOUR), Verdict::Due { expected: InodeId(entry.target) }, "{what}");
        }
    }

    #[test]
    fn shortened_expiry_is_delayed_and_former_parent_is_ignored() {
        let [top, left, entered] =
            [1, 2, 3].map(|counter| InodeId::new(InodeType::Directory, ShardId(1), counter));
        let place = |directory: InodeId, owner: InodeId, was_in: Option<InodeId>| pb::DirectoryPlaces {
            directory: directory.0,
            owner: owner.0,
            was_in: Vec::from_iter(was_in.map(|was| pb::FormerParent { directory: was.0, until: HOUR })),
            ..Default::default()
        };
        let retention = Some(pb::Retention {
            kept: Some(pb::Kept { expire_ns: Some(HOUR), ..Default::default() }),
            before: vec![pb::FormerKept { kept: Some(pb::Kept::default()), until: 24 * HOUR }],
            ..Default::default()
        });
        let known = vec![
            place(InodeId::ROOT, InodeId::ROOT, None),
            pb::DirectoryPlaces { retention, ..place(top, InodeId::ROOT, None) },
            place(left, InodeId::ROOT, Some(top)),
            place(entered, top, Some(InodeId::ROOT)),
        ];
        let mut places = Places::default();
        places.learn(&[InodeId::ROOT, top, left, entered], known);
        let at = |directory, hours: u64| EffectiveExpiry::of(&places, directory, Time(hours * HOUR));
        assert_eq!(at(entered, 23), EffectiveExpiry { age_ns: ALL_TIME, changes_at: Time(24 * HOUR) });
        assert_eq!(at(entered, 24), EffectiveExpiry { age_ns: HOUR, changes_at: Time::MAX });
        assert_eq!(at(left, 24).age_ns, ALL_TIME);
    }

    #[test]
    fn only_finished_files_and_symlinks_expire() {
        let verdict = |entry: &pb::Entry, age_ns| judge(entry, Time::ZERO, age_ns, Time::MAX);
        let file = entry(InodeType::File, 1, 1, 1, 1);
        assert!(matches!(verdict(&entry(InodeType::Symlink, 1, 1, 1, 1), HOUR), Verdict::Due { .. }));
        assert_eq!(verdict(&file, ALL_TIME), Verdict::Stays);
        let pipe = pb::Attributes { inode: 0x20e2_0000_0000_0009, ..Default::default() };
        for spared in [
            entry(InodeType::Directory, 1, 1, 1, 1),
            pb::Entry { placeholder: true, ..file.clone() },
            pb::Entry { locked_by: 9, ..file.clone() },
            pb::Entry { attributes: None, ..file.clone() },
            pb::Entry { attributes: Some(pipe), ..file.clone() },
        ] {
            assert_eq!(verdict(&spared, HOUR), Verdict::Stays, "{spared:?}");
        }
    }
}
