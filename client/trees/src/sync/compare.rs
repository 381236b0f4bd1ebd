//! Compares source entries with the destination. A destination directory is remembered as a few hashes per
//! name, regardless of the name's length.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::io::Read as _;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use eggs_client::{Metadata, file_time};
use eggs_proto::{Device, InodeId, InodeType, SpecialFile, Time};
use eggs_s3_core::record::{self, RECORD, Record};

use crate::local::special_file;
use crate::transfer::hard_links::HardLinkFileId;
use crate::xattrs::{self, MirroredXattrs, Xattrs};

const READ_BYTES: usize = 1 << 20;
const SECOND: i64 = 1_000_000_000;
const DAY: i64 = 24 * 3600 * SECOND;
/// Timestamp granularities in nanoseconds, in order: FAT, old and remote file systems, exFAT, some remote
/// file systems, UDF, NTFS. Each step divides all earlier ones.
const TIME_STEPS: [i64; 6] = [2 * SECOND, SECOND, 10_000_000, 1_000_000, 1_000, 100];
/// The earliest time that FAT and exFAT can store, in any time zone. They replace earlier times with it.
const FAT_FIRST_TIME: Range<i64> = (3652 - 1) * DAY..(3652 + 1) * DAY;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum SyncEntryKind {
    Directory,
    File,
    Link,
    /// A special file, which has no contents to compare.
    Special(SpecialFile, Device),
}

impl SyncEntryKind {
    fn has_contents(self) -> bool {
        matches!(self, SyncEntryKind::File | SyncEntryKind::Link)
    }
}

/// The attributes of a file, link or directory that are compared.
#[derive(Debug, Clone)]
pub(crate) struct SyncEntryState {
    kind: SyncEntryKind,
    size: u64,
    pub(crate) mtime: Time,
    /// The coarsest granularity to which the file system may round times. Both mtime and ctime must be
    /// multiples of it, because programs can set a round mtime on any file system, whereas only the file
    /// system sets the ctime.
    time_step: i64,
    /// The checksum, which is known only for a file or link in the cluster.
    pub(crate) crc: Option<u32>,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) xattrs: Xattrs,
    pub(crate) file: HardLinkFileId,
    has_other_names: bool,
}

impl SyncEntryState {
    pub(crate) fn of(found: &Metadata) -> SyncEntryState {
        let kind = match (found.special_file(), found.kind) {
            (Some(special), _) => SyncEntryKind::Special(special, found.device),
            (None, InodeType::Directory) => SyncEntryKind::Directory,
            (None, InodeType::File) => SyncEntryKind::File,
            (None, InodeType::Symlink) => SyncEntryKind::Link,
        };
        let &Metadata { size, mtime, mode, uid, gid, crc, .. } = found;
        let crc = crc.filter(|_| kind.has_contents());
        let mode = mode & 0o7777;
        let xattrs = xattrs::of(found);
        let file = HardLinkFileId::of(found);
        let has_other_names = found.links() > 1;
        SyncEntryState { kind, size, mtime, time_step: 1, crc, mode, uid, gid, xattrs, file, has_other_names }
    }

    pub(crate) fn local(found: &std::fs::Metadata, xattrs: Xattrs) -> SyncEntryState {
        let kind = match (special_file(found), found.file_type()) {
            (Some((special, device)), _) => SyncEntryKind::Special(special, device),
            (None, kind) if kind.is_dir() => SyncEntryKind::Directory,
            (None, kind) if kind.is_symlink() => SyncEntryKind::Link,
            _ => SyncEntryKind::File,
        };
        let times = [(found.mtime(), found.mtime_nsec()), (found.ctime(), found.ctime_nsec())];
        let is_round =
            |step: &i64| times.iter().all(|(seconds, nanos)| (seconds % 2 * SECOND + nanos) % step == 0);
        SyncEntryState {
            kind,
            time_step: TIME_STEPS.into_iter().find(is_round).unwrap_or(1),
            size: found.len(),
            mtime: found.modified().map_or(Time::ZERO, file_time),
            crc: None,
            mode: found.mode() & 0o7777,
            uid: found.uid(),
            gid: found.gid(),
            file: HardLinkFileId::of_local(found),
            has_other_names: !found.is_dir() && found.nlink() > 1,
            xattrs,
        }
    }

    /// Returns the ETag that S3 has stored for a file.
    fn etag(&self) -> Option<String> {
        let json = record::find(&self.xattrs, RECORD).filter(|_| self.kind == SyncEntryKind::File)?;
        let stored: Record = serde_json::from_slice(json).ok()?;
        Some(stored.etag).filter(|etag| !etag.is_empty())
    }

    /// Returns the modification time, rounded down and up to a multiple of `step`.
    fn rounded(&self, step: i64) -> [Time; 2] {
        let time = self.mtime.0.cast_signed();
        let down = time.wrapping_sub(time.rem_euclid(step));
        let up = if down == time { down } else { down.wrapping_add(step) };
        // Zero means "unset", so the first instant of 1970 has another representation.
        let zero = if self.mtime.is_unset() { self.mtime } else { file_time(UNIX_EPOCH) };
        [down, up].map(|time| if time == 0 { zero } else { Time(time.cast_unsigned()) })
    }

    pub(crate) fn is_link(&self) -> bool {
        self.kind == SyncEntryKind::Link
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.kind == SyncEntryKind::Directory
    }

    fn is_special(&self) -> bool {
        matches!(self.kind, SyncEntryKind::Special(..))
    }

    /// Returns the number of bytes to copy.
    pub(crate) fn bytes(&self) -> u64 {
        if self.kind == SyncEntryKind::File { self.size } else { 0 }
    }
}

/// Computes the CRC-32 of a local file's contents, or of a link's target.
pub(crate) fn crc_of(path: &Path, is_link: bool) -> std::io::Result<u32> {
    if is_link {
        return Ok(crc32fast::hash(path.read_link()?.as_os_str().as_bytes()));
    }
    let mut file = File::open(path)?;
    let mut crc = crc32fast::Hasher::new();
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(crc.finalize()),
            read => crc.update(&buffer[..read]),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncDifference {
    None,
    /// Only permissions, owners, extended attributes or a directory's time differ.
    Attributes,
    Contents,
    Missing,
}

/// A property that must be equal for two files to count as the same.
#[derive(Hash)]
enum SyncMatchKey {
    Time(Time),
    /// The time is within [`FAT_FIRST_TIME`].
    FatFirstTime,
    Crc(u32),
    Etag(String),
    AnyEtag,
    File(HardLinkFileId),
    /// Only the size has to be the same.
    Any,
}

/// Hashes of the entries of a destination directory.
#[derive(Debug, Default)]
pub(crate) struct Fingerprints {
    /// Whether owners and setuid/setgid bits are compared. Only root may change a file's owner, or create
    /// programs that run as another user.
    keeps_owners: bool,
    compares_contents: bool,
    mirrored: MirroredXattrs,
    /// The coarsest granularity of which all timestamps in the directory are multiples.
    time_step: i64,
    /// Whether the directory is in the cluster, which knows the checksums of its files.
    has_crcs: bool,
    hasher: RandomState,
    directories: HashSet<u64>,
    others: HashSet<u64>,
    contents: HashSet<u64>,
    attributes: HashSet<u64>,
    linked: HashMap<u64, HardLinkFileId>,
    /// The files in the cluster, keyed by a hash of name and size. Filled only if they are checked for
    /// damage.
    versions: HashMap<u64, InodeId>,
    /// The entries that had another spelling. Such an entry may be the copy of a different source entry,
    /// which collided with the present one, so its size and time prove nothing.
    respelled: HashSet<u64>,
    /// Whether this directory or one above it had another spelling, so that no size and time prove anything.
    is_below_respelled: bool,
}

impl Fingerprints {
    pub(crate) fn new(keeps_owners: bool, compares_contents: bool) -> Fingerprints {
        Fingerprints { keeps_owners, compares_contents, time_step: TIME_STEPS[0], ..Fingerprints::default() }
    }

    pub(crate) fn mirroring(self, mirrored: MirroredXattrs) -> Fingerprints {
        Fingerprints { mirrored, ..self }
    }

    pub(crate) fn below_respelled(self, is_below_respelled: bool) -> Fingerprints {
        Fingerprints { is_below_respelled, ..self }
    }

    pub(crate) fn note_respelled(&mut self, name: &[u8]) {
        self.respelled.insert(self.hasher.hash_one(name));
    }

    pub(crate) fn is_respelled(&self, name: &[u8]) -> bool {
        !self.respelled.is_empty() && self.respelled.contains(&self.hasher.hash_one(name))
    }

    /// Returns whether the directory's file system appears to round times.
    pub(crate) fn rounds_times(&self) -> bool {
        self.time_step > 1
    }

    pub(crate) fn add(&mut self, name: &[u8], state: &SyncEntryState) {
        let names = if state.is_directory() { &mut self.directories } else { &mut self.others };
        names.insert(self.hasher.hash_one(name));
        self.time_step = self.time_step.min(state.time_step);
        self.has_crcs |= state.crc.is_some();
        let any = self.compares_contents.then_some(SyncMatchKey::Any);
        let file = (self.mirrored == MirroredXattrs::All).then_some(SyncMatchKey::File(state.file));
        let time = Some(SyncMatchKey::Time(state.mtime));
        let first =
            FAT_FIRST_TIME.contains(&state.mtime.0.cast_signed()).then_some(SyncMatchKey::FatFirstTime);
        for stamp in [time, first, state.crc.map(SyncMatchKey::Crc), any, file].into_iter().flatten() {
            self.contents.insert(self.contents_of(name, state, &stamp));
        }
        for stamp in
            state.etag().into_iter().flat_map(|etag| [SyncMatchKey::Etag(etag), SyncMatchKey::AnyEtag])
        {
            self.contents.insert(self.contents_of(name, state, &stamp));
        }
        self.attributes.insert(self.attributes_of(name, state));
        let xattrs: Vec<u64> = self.xattrs_of(name, state).collect();
        self.attributes.extend(xattrs);
        if state.has_other_names {
            self.linked.insert(self.hasher.hash_one(name), state.file);
        }
    }

    /// Records which file version a name in the cluster points to, for [`Fingerprints::version`].
    pub(crate) fn add_version(&mut self, name: &[u8], state: &SyncEntryState) {
        if state.bytes() > 0 {
            self.versions.insert(self.contents_of(name, state, &SyncMatchKey::Any), state.file.version());
        }
    }

    /// Returns the version of the destination file that has this name and the size of `source`, if one was
    /// recorded.
    pub(crate) fn version(&self, name: &[u8], source: &SyncEntryState) -> Option<InodeId> {
        self.versions.get(&self.contents_of(name, source, &SyncMatchKey::Any)).copied()
    }

    /// Returns the file with this name, if it has other hard links.
    pub(crate) fn linked(&self, name: &[u8]) -> Option<HardLinkFileId> {
        self.linked.get(&self.hasher.hash_one(name)).copied()
    }

    fn contents_of(&self, name: &[u8], state: &SyncEntryState, stamp: &SyncMatchKey) -> u64 {
        let size = if state.is_directory() { 0 } else { state.size };
        self.hasher.hash_one((name, state.kind, size, stamp))
    }

    /// Hashes the attributes that must be equal in the source and the destination. A link's mode is ignored.
    fn attributes_of(&self, name: &[u8], state: &SyncEntryState) -> u64 {
        let mode = if self.keeps_owners { state.mode } else { state.mode & 0o1777 };
        let owner = self.keeps_owners.then_some((state.uid, state.gid));
        let mirrored =
            state.xattrs.iter().filter(|(xattr, _)| self.mirrored.includes(xattr)).collect::<Vec<_>>();
        self.hasher.hash_one((name, (!state.is_link()).then_some(mode), owner, mirrored))
    }

    /// Hashes each extended attribute that this user can copy. They are hashed separately, because the
    /// destination may have more of them than the source.
    fn xattrs_of(&self, name: &[u8], state: &SyncEntryState) -> impl Iterator<Item = u64> {
        // Extended attributes are not copied to local links.
        let has_own = !state.is_link() || self.has_crcs;
        let kept = state.xattrs.iter().filter(move |(xattr, _)| has_own && xattrs::is_kept(xattr));
        kept.map(move |xattr| self.hasher.hash_one((name, xattr)))
    }

    fn has(&self, name: &[u8], source: &SyncEntryState, stamp: &SyncMatchKey) -> bool {
        self.contents.contains(&self.contents_of(name, source, stamp))
    }

    fn has_time(&self, name: &[u8], source: &SyncEntryState, step: i64) -> bool {
        source.rounded(step).into_iter().any(|time| self.has(name, source, &SyncMatchKey::Time(time)))
    }

    /// Returns whether the destination's time is the source's time as some file system would store it.
    fn has_similar_time(&self, name: &[u8], source: &SyncEntryState) -> bool {
        let is_before_fat = self.rounds_times() && source.mtime.0.cast_signed() < FAT_FIRST_TIME.end;
        TIME_STEPS.into_iter().chain([1]).any(|step| self.has_time(name, source, step))
            || is_before_fat && self.has(name, source, &SyncMatchKey::FatFirstTime)
    }

    /// Returns whether the destination's time shows that its file is a copy of this version of the source. A
    /// time that was rounded to seconds does not, because a file can be edited, copied and edited again
    /// within one second.
    fn has_conclusive_time(&self, name: &[u8], source: &SyncEntryState) -> bool {
        let step = if self.time_step < SECOND { self.time_step } else { 1 };
        !self.is_below_respelled && !self.is_respelled(name) && self.has_time(name, source, step)
    }

    /// Returns whether the destination has a file with this name and size whose contents must be compared
    /// with the source. Unless checksums were requested, this is true only for a local file whose
    /// modification time is similar to the source's, but not conclusive.
    pub(crate) fn may_be_same(&self, name: &[u8], source: &SyncEntryState) -> bool {
        source.kind.has_contents()
            && if self.compares_contents {
                self.has(name, source, &SyncMatchKey::Any)
            } else {
                !self.has_crcs
                    && !self.has_conclusive_time(name, source)
                    && self.has_similar_time(name, source)
            }
    }

    /// Returns whether the destination file in the cluster has this checksum.
    pub(crate) fn has_crc(&self, name: &[u8], source: &SyncEntryState, crc: u32) -> bool {
        self.has(name, source, &SyncMatchKey::Crc(crc))
    }

    /// Returns whether the name in the destination still points to the same file version as `source`. Used by
    /// rollbacks.
    pub(crate) fn has_same_file(&self, name: &[u8], source: &SyncEntryState) -> bool {
        self.has(name, source, &SyncMatchKey::File(source.file))
    }

    /// Returns whether ETags show that the two files differ. A CRC-32 cannot distinguish files that end with
    /// their own CRC.
    fn has_other_etag(&self, name: &[u8], source: &SyncEntryState) -> bool {
        let has_any = self.has(name, source, &SyncMatchKey::AnyEtag);
        // A local disk may not store ETags. If a local destination lacks an ETag, modification times are
        // compared instead. If a local source lacks one, the ETag comparison is skipped.
        match source.etag() {
            Some(etag) if has_any => !self.has(name, source, &SyncMatchKey::Etag(etag)),
            Some(_) => self.has_crcs || !self.has_similar_time(name, source),
            None => has_any && source.crc.is_some(),
        }
    }

    /// Returns how the destination entry differs from `source`. `same` is the result of comparing the
    /// contents. If it is `None`, sizes and times decide, as well as checksums within the cluster. ETags are
    /// compared in both cases.
    pub(crate) fn difference(
        &self,
        name: &[u8],
        source: &SyncEntryState,
        same: Option<bool>,
    ) -> SyncDifference {
        if !self.has_entry(name, source.is_directory()) {
            return SyncDifference::Missing;
        }
        let same = same.unwrap_or_else(|| {
            // A directory that is read from history has no modification time, because former times of
            // directories are unknown.
            let is_unknown = source.is_directory() && source.mtime.is_unset();
            let crc = source.crc.filter(|_| self.has_crcs);
            (is_unknown || self.has_time(name, source, self.time_step))
                && crc.is_none_or(|crc| self.has_crc(name, source, crc))
        });
        let same = same && !self.has_other_etag(name, source);
        let attributes = self.attributes.contains(&self.attributes_of(name, source))
            && self.xattrs_of(name, source).all(|xattr| self.attributes.contains(&xattr));
        match (same, attributes) {
            (true, true) => SyncDifference::None,
            // A link or special file is recreated, because it cannot be opened to set its attributes.
            _ if source.is_special() || source.is_link() => SyncDifference::Contents,
            (false, _) if !source.is_directory() => SyncDifference::Contents,
            _ => SyncDifference::Attributes,
        }
    }

    /// Returns whether the destination has an entry of this name and kind.
    pub(crate) fn has_entry(&self, name: &[u8], is_directory: bool) -> bool {
        let names = if is_directory { &self.directories } else { &self.others };
        names.contains(&self.hasher.hash_one(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(size: u64, mtime: u64) -> SyncEntryState {
        let kind = SyncEntryKind::File;
        let mtime = Time(mtime);
        let xattrs = Xattrs::new();
        SyncEntryState {
            kind,
            size,
            mtime,
            time_step: 1,
            crc: None,
            mode: 0o644,
            uid: 1,
            gid: 1,
            xattrs,
            file: HardLinkFileId::default(),
            has_other_names: false,
        }
    }

    #[test]
    fn classifies_differences_between_entries() {
        let marked = |name: &'static str| -> Xattrs { vec![(name.into(), "1".into())] };
        let mut there = Fingerprints::new(true, false);
        there.add(b"a", &file(3, 1_500_000_001));
        there.add(b"d", &SyncEntryState { kind: SyncEntryKind::Directory, ..file(4096, 5) });
        let pipe = |mode, mtime| {
            let kind = SyncEntryKind::Special(SpecialFile::Fifo, Device::default());
            SyncEntryState { kind, mode, ..file(0, mtime) }
        };
        there.add(b"pipe", &pipe(0o600, 5));
        let more = [marked("user.a"), marked("user.b")].concat();
        there.add(b"marked", &SyncEntryState { xattrs: more, ..file(3, 5) });
        for (name, state, difference) in [
            (&b"a"[..], file(3, 1_500_000_001), SyncDifference::None),
            (b"a", file(3, 1_500_000_002), SyncDifference::Contents),
            (b"a", file(4, 1_500_000_001), SyncDifference::Contents),
            (b"a", SyncEntryState { mode: 0o600, ..file(3, 1_500_000_001) }, SyncDifference::Attributes),
            (b"a", SyncEntryState { uid: 2, ..file(3, 1_500_000_001) }, SyncDifference::Attributes),
            (
                b"a",
                SyncEntryState { xattrs: marked("user.a"), ..file(3, 1_500_000_001) },
                SyncDifference::Attributes,
            ),
            (
                b"a",
                SyncEntryState { xattrs: marked("security.selinux"), ..file(3, 1_500_000_001) },
                SyncDifference::None,
            ),
            (b"marked", file(3, 5), SyncDifference::None),
            (b"marked", SyncEntryState { xattrs: marked("user.b"), ..file(3, 5) }, SyncDifference::None),
            (
                b"marked",
                SyncEntryState { xattrs: marked("user.c"), ..file(3, 5) },
                SyncDifference::Attributes,
            ),
            (b"b", file(3, 1_500_000_001), SyncDifference::Missing),
            (b"d", SyncEntryState { kind: SyncEntryKind::Directory, ..file(0, 5) }, SyncDifference::None),
            (
                b"d",
                SyncEntryState { kind: SyncEntryKind::Directory, ..file(0, 6) },
                SyncDifference::Attributes,
            ),
            (b"d", SyncEntryState { kind: SyncEntryKind::Directory, ..file(0, 0) }, SyncDifference::None),
            (b"pipe", pipe(0o600, 5), SyncDifference::None),
            (b"pipe", pipe(0o644, 5), SyncDifference::Contents),
            (b"pipe", file(0, 5), SyncDifference::Contents),
            (b"d", file(3, 5), SyncDifference::Missing),
        ] {
            assert_eq!(there.difference(name, &state, None), difference, "{} {state:?}", name.escape_ascii());
        }
        assert!(there.has_entry(b"d", true) && !there.has_entry(b"d", false));
        let mut there = Fingerprints::new(false, false);
        there.add(b"a", &SyncEntryState { uid: 9, ..file(3, 1) });
        assert_eq!(
            there.difference(b"a", &SyncEntryState { mode: 0o4644, ..file(3, 1) }, None),
            SyncDifference::None
        );
    }

    #[test]
    fn times_are_compared_at_file_system_granularity() {
        let at = |time: i64| file(3, time.cast_unsigned());
        // The second time is before 1970.
        for (time, time_step) in
            [8 * SECOND, -8 * SECOND].into_iter().flat_map(|time| TIME_STEPS.map(|step| (time, step)))
        {
            let mut there = Fingerprints::new(true, false);
            there.add(b"a", &SyncEntryState { time_step, ..at(time) });
            for (later, difference) in [
                (time_step - 1, SyncDifference::None),
                (1 - time_step, SyncDifference::None),
                (time_step, SyncDifference::Contents),
                (-time_step, SyncDifference::Contents),
            ] {
                assert_eq!(
                    there.difference(b"a", &at(time + later), None),
                    difference,
                    "{time_step} {later}"
                );
            }
            assert!(!there.may_be_same(b"a", &at(time)), "the file is not read");
            assert_eq!(there.may_be_same(b"a", &at(time + 1)), time_step >= SECOND);
            // Another file shows that the file system keeps finer times.
            there.add(b"b", &at(1));
            assert_eq!(there.difference(b"a", &at(time + 1), None), SyncDifference::Contents);
            assert!(
                there.may_be_same(b"a", &at(time + 1)) && !there.may_be_same(b"a", &at(time + 2 * SECOND))
            );
        }
    }

    #[test]
    fn contents_are_compared_if_fat_cannot_store_the_time() {
        let at = |time: i64| file(3, time.cast_unsigned());
        let mut there = Fingerprints::new(true, false);
        // 1980-01-01 00:00 in a time zone east of Greenwich.
        there.add(b"a", &SyncEntryState { time_step: SECOND, ..at((315_532_800 - 3600) * SECOND) });
        for (time, is_compared) in [(1, true), (-DAY, true), (4000 * DAY, false)] {
            assert_eq!(there.may_be_same(b"a", &at(time)), is_compared, "{time}");
        }
    }

    #[test]
    fn etags_distinguish_files_with_equal_crc() {
        let local = |etag: &str, mtime| {
            let record = Record { etag: etag.to_owned(), ..Record::default() };
            SyncEntryState {
                xattrs: Vec::from_iter((!etag.is_empty()).then(|| record.to_xattr())),
                ..file(3, mtime)
            }
        };
        let stored = |etag| SyncEntryState { crc: Some(1), ..local(etag, 1) };
        for (source, destination, differs) in [
            (stored("a"), stored("a"), false),
            (stored("a"), stored("b"), true),
            (stored("a"), stored(""), true),
            (stored(""), stored("a"), true),
            (stored("a"), local("b", 1), true),
            (stored("a"), local("", 1), false),
            (stored("a"), local("", 2), true),
            (local("a", 1), stored(""), true),
            (local("", 1), stored("a"), false),
        ] {
            let mut there = Fingerprints::new(true, true);
            there.add(b"a", &destination);
            for same in [None, Some(true)] {
                let is_copied = there.difference(b"a", &source, same) == SyncDifference::Contents;
                assert_eq!(is_copied, differs, "{source:?} to {destination:?}");
            }
        }
    }

    #[test]
    fn contents_are_compared_only_for_equal_sizes() {
        let mut there = Fingerprints::new(true, true);
        there.add(b"a", &SyncEntryState { crc: Some(1), ..file(3, 1) });
        assert!(there.may_be_same(b"a", &file(3, 2)) && !there.may_be_same(b"a", &file(4, 2)));
        assert!(there.has_crc(b"a", &file(3, 2), 1) && !there.has_crc(b"a", &file(3, 2), 2));
        assert_eq!(there.difference(b"a", &file(3, 2), Some(true)), SyncDifference::None);
        assert_eq!(there.difference(b"a", &file(3, 1), Some(false)), SyncDifference::Contents);
    }
}
