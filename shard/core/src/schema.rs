//! The keys and rows of a shard's tables.
//!
//! A key is a tag byte followed by big-endian integers and raw name bytes, so that keys sort in their logical
//! order. A name contains no zero byte. If something follows a name, a zero terminates it, and names still
//! sort bytewise (`"a"` before `"a!"`) because zero is below every name byte.
//!
//! ```text
//! D dir                    DirectoryRow      owner 0: removed
//! L dir name               EdgeRow           the living map
//! X dir name 0 died_at     DeadEdgeRow       the dead map; the deaths of one name are in time order
//! b dir created_at name    (empty)           the living entries of a large directory, by time
//! d dir died_at name       (empty)           the dead entries of a large directory, by time
//! F file                   FileRow           published files and symlinks
//! S file last              Span              `last` is the offset of the span's last byte, so one seek to
//!                                            the first key at or above an offset finds its span
//! Q file last              PiecesRow         the pieces of a file, up to 128 per row; `last` as in S
//! R lender borrower        LoanRow           loans of this shard's files to files on any shard
//! V file                   MarkRow           files with pieces that the janitor should restripe
//! w file                   WaitingRow        files whose inline contents the janitor should move to blocks
//! E file                   EdenRow           pending files, and the remains of abandoned ones
//! A inode until            PastAttributesRow the attributes replaced at that instant; the last 16 changes
//! a inode until            PastAttributesRow the archive of older attributes; each row is self-contained
//! x inode until            ArchivedXattrsRow the extended attributes of the `a` rows since the previous `x` row
//! g time inode until       (empty)           `a` rows to visit one grace period after `time`
//! B block_service file     BlockCountRow     reverse index for migration
//! N subject                SpanCountRow      non-garbage spans that have a shape, or need a failure domain
//! U subject file           SpanCountRow      per-file counts, for under-spread shapes and for domains
//! W                        DiskDomains       the failure domains that N and U use
//! G time dir               (empty)           dead entries to visit one grace period after `time`
//! K dir                    KeptRow           snapshot instants that are complete despite removals
//! P dir                    (empty)           directories with a policy of their own
//! C dir inode              ChildRow          entries that have their own totals; for an anchor, its links
//! H inode                  ChangedRow        inodes whose totals may not have reached the root
//! H dir inode              ChangedRow        C rows whose totals have not arrived yet
//! T transaction step       TransactionRow    the outcome of a coordinator step
//! I lease                  LeaseRow          the lease id is the instant at which it was taken
//! O identity kind          LocksRow          the ranges of a file that leases hold or wait for
//! J lease identity kind    ChangedRow        the O rows that name a lease, with the last notification time
//! Y dir name               KeyRow            keys
//! Z dir                    ChangedRow        the last change to the directory's keys, while it has any
//! M                        ShardMetaRow      counters
//! ```

use bytes::Bytes;
use eggs_machine::table::{prefix_end, scan};
use eggs_machine::{Row, Table, TableError};
use eggs_proto::{BlockServiceId, InodeId, Message, Time, TransactionId, pb};

pub const DIRECTORY: u8 = b'D';
pub const LIVING: u8 = b'L';
pub const DEAD: u8 = b'X';
pub const BIRTH: u8 = b'b';
pub const DEATH: u8 = b'd';
pub const FILE: u8 = b'F';
pub const SPAN: u8 = b'S';
pub const PIECES: u8 = b'Q';
pub const LOAN: u8 = b'R';
pub const MARK: u8 = b'V';
pub const WAITING: u8 = b'w';
pub const EDEN: u8 = b'E';
pub const PAST_ATTRIBUTES: u8 = b'A';
pub const ARCHIVED: u8 = b'a';
pub const ARCHIVED_XATTRS: u8 = b'x';
pub const ARCHIVE_VISIT: u8 = b'g';
pub const BLOCKS: u8 = b'B';
pub const COUNT: u8 = b'N';
pub const LISTED: u8 = b'U';
pub const DOMAINS: u8 = b'W';
pub const VISIT: u8 = b'G';
pub const KEPT: u8 = b'K';
pub const POLICY: u8 = b'P';
pub const CHILD: u8 = b'C';
pub const UNPROPAGATED: u8 = b'H';
pub const TRANSACTION: u8 = b'T';
pub const LEASE: u8 = b'I';
pub const LOCKS: u8 = b'O';
pub const CLAIMED: u8 = b'J';
pub const NAMED: u8 = b'Y';
pub const KEYS_VERSION: u8 = b'Z';
pub const META: u8 = b'M';

macro_rules! steps {
    ($clients:tt $daemons:tt { $($step:ident $number:literal $module:ident::$function:ident;)* }) => {
        /// Coordinator steps as stored in T keys, identified by their field numbers in `WriteOp`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Step {
            $($step = $number,)*
        }

        impl Step {
            pub fn from_byte(byte: u8) -> Option<Step> {
                match byte {
                    $($number => Some(Step::$step),)*
                    _ => None,
                }
            }
        }
    };
}

eggs_proto::shard_writes!(steps);

/// Builds the key prefix `tag id`, with which most keys begin.
pub fn id_key(tag: u8, id: u64) -> Vec<u8> {
    [&[tag][..], &id.to_be_bytes()].concat()
}

fn two_ids(tag: u8, first: u64, second: u64) -> Vec<u8> {
    [&[tag][..], &first.to_be_bytes(), &second.to_be_bytes()].concat()
}

pub fn directory_key(directory: InodeId) -> Vec<u8> {
    id_key(DIRECTORY, directory.0)
}

pub fn living_key(directory: InodeId, name: &[u8]) -> Vec<u8> {
    [&[LIVING][..], &directory.0.to_be_bytes(), name].concat()
}

pub fn dead_key(directory: InodeId, name: &[u8], died_at: Time) -> Vec<u8> {
    [&[DEAD][..], &directory.0.to_be_bytes(), name, &[0], &died_at.0.to_be_bytes()].concat()
}

/// Returns a key that sorts after all deleted entries of `name` and before the deleted entries of the next
/// name.
pub fn dead_name_end(directory: InodeId, name: &[u8]) -> Vec<u8> {
    [&[DEAD][..], &directory.0.to_be_bytes(), name, &[1]].concat()
}

/// Builds a key of the index of a directory's entries by creation time (the `b` table) or deletion time (the
/// `d` table).
pub fn timed_key(tag: u8, directory: InodeId, at: Time, name: &[u8]) -> Vec<u8> {
    [&two_ids(tag, directory.0, at.0)[..], name].concat()
}

pub fn birth_key(directory: InodeId, created_at: Time, name: &[u8]) -> Vec<u8> {
    timed_key(BIRTH, directory, created_at, name)
}

pub fn death_key(directory: InodeId, died_at: Time, name: &[u8]) -> Vec<u8> {
    timed_key(DEATH, directory, died_at, name)
}

pub fn file_key(file: InodeId) -> Vec<u8> {
    id_key(FILE, file.0)
}

/// Builds the key of a span. `last` is the offset of the span's last byte.
pub fn span_key(file: InodeId, last: u64) -> Vec<u8> {
    two_ids(SPAN, file.0, last)
}

/// Builds the key of a row of shared ranges. `last` is the offset of the last byte of the row's last range.
pub fn pieces_key(file: InodeId, last: u64) -> Vec<u8> {
    two_ids(PIECES, file.0, last)
}

pub fn loan_key(lender: InodeId, borrower: InodeId) -> Vec<u8> {
    two_ids(LOAN, lender.0, borrower.0)
}

pub fn mark_key(file: InodeId) -> Vec<u8> {
    id_key(MARK, file.0)
}

pub fn waiting_key(file: InodeId) -> Vec<u8> {
    id_key(WAITING, file.0)
}

pub fn eden_key(file: InodeId) -> Vec<u8> {
    id_key(EDEN, file.0)
}

pub fn past_attributes_key(inode: InodeId, until: Time) -> Vec<u8> {
    two_ids(PAST_ATTRIBUTES, inode.0, until.0)
}

pub fn archived_key(inode: InodeId, until: Time) -> Vec<u8> {
    two_ids(ARCHIVED, inode.0, until.0)
}

pub fn archived_xattrs_key(inode: InodeId, until: Time) -> Vec<u8> {
    two_ids(ARCHIVED_XATTRS, inode.0, until.0)
}

pub fn archive_visit_key(at: Time, inode: InodeId, until: Time) -> Vec<u8> {
    [&two_ids(ARCHIVE_VISIT, at.0, inode.0)[..], &until.0.to_be_bytes()].concat()
}

pub fn blocks_key(service: BlockServiceId, file: InodeId) -> Vec<u8> {
    two_ids(BLOCKS, service.0, file.0)
}

/// The category by which spans are counted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// Spans with this layout and spread (shape). The key encoding is 0, class, data, parity, `in_domains`,
    /// 0, `on_disks`, 0, with one byte per number. A shape with fields of feature level 5 is prefixed with 2,
    /// `fit`, `is_small`, `on_drives`.
    Shape(pb::Shape),
    /// Spans that would be lost with this failure domain. The key encoding is 1, followed by the domain.
    Domain(u64),
}

impl Subject {
    /// Returns whether the files with spans in this category are listed individually, in the U table.
    pub fn is_listed(&self) -> bool {
        !matches!(self, Subject::Shape(shape) if !shape.is_listed())
    }

    fn key(&self, tag: u8) -> Vec<u8> {
        match self {
            Subject::Shape(shape) => {
                let head = [0, shape.storage_class, shape.data, shape.parity];
                let mut newer = Vec::new();
                if shape.is_fitted() || !shape.on_drives.is_empty() {
                    newer = [&[2, shape.fit() as u32, shape.is_small.into()][..], &shape.on_drives].concat();
                }
                let numbers = [&newer, &head[..], &shape.in_domains, &[0], &shape.on_disks, &[0]].concat();
                let bytes = numbers.into_iter().map(|number| u8::try_from(number).unwrap_or(u8::MAX));
                std::iter::once(tag).chain(bytes).collect()
            }
            Subject::Domain(domain) => [&[tag, 1][..], &domain.to_be_bytes()].concat(),
        }
    }

    fn parse(bytes: &[u8]) -> Option<Subject> {
        match *bytes {
            [0, class, data, parity, ref lists @ .., 0] => {
                let [storage_class, data, parity] = [class, data, parity].map(u32::from);
                let mut lists = lists.split(|&byte| byte == 0);
                let mut list = || Some(lists.next()?.iter().copied().map(u32::from).collect());
                let shape = pb::Shape {
                    storage_class,
                    data,
                    parity,
                    in_domains: list()?,
                    on_disks: list()?,
                    ..Default::default()
                };
                lists.next().is_none().then_some(Subject::Shape(shape))
            }
            [2, fit, is_small @ (0 | 1), ref rest @ ..] => {
                let (on_drives, rest) = rest.split_at(rest.iter().position(|&byte| byte == 0)?);
                let Subject::Shape(shape) = Subject::parse(rest)? else { return None };
                let on_drives = on_drives.iter().copied().map(u32::from).collect();
                Some(Subject::Shape(pb::Shape {
                    fit: fit.into(),
                    is_small: is_small == 1,
                    on_drives,
                    ..shape
                }))
            }
            [1, ref domain @ ..] => Some(Subject::Domain(u64::from_be_bytes(domain.try_into().ok()?))),
            _ => None,
        }
    }
}

pub fn count_key(subject: &Subject) -> Vec<u8> {
    subject.key(COUNT)
}

pub fn listed_key(subject: &Subject, file: InodeId) -> Vec<u8> {
    [&subject.key(LISTED)[..], &file.0.to_be_bytes()].concat()
}

pub const DOMAINS_KEY: &[u8] = &[DOMAINS];

/// Returns the key that schedules the garbage collector's visit to a directory (a G row). `at` is the visit
/// time stored in the directory's row.
pub fn visit_key(at: Time, directory: InodeId) -> Vec<u8> {
    two_ids(VISIT, at.0, directory.0)
}

pub fn kept_key(directory: InodeId) -> Vec<u8> {
    id_key(KEPT, directory.0)
}

pub fn policy_key(directory: InodeId) -> Vec<u8> {
    id_key(POLICY, directory.0)
}

pub fn child_key(directory: InodeId, child: InodeId) -> Vec<u8> {
    two_ids(CHILD, directory.0, child.0)
}

pub fn unpropagated_key(inode: InodeId) -> Vec<u8> {
    id_key(UNPROPAGATED, inode.0)
}

pub fn awaited_key(directory: InodeId, child: InodeId) -> Vec<u8> {
    two_ids(UNPROPAGATED, directory.0, child.0)
}

pub fn transaction_key(transaction: TransactionId, step: Step) -> Vec<u8> {
    [&[TRANSACTION][..], &transaction.0.to_be_bytes(), &[step as u8]].concat()
}

/// Identifies the file locks of one kind, across all versions of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockedFile {
    pub identity: u64,
    pub kind: pb::LockKind,
}

impl LockedFile {
    fn parse(bytes: &[u8]) -> Option<LockedFile> {
        let (identity, &[kind]) = take_u64(bytes)? else { return None };
        Some(LockedFile { identity, kind: i32::from(kind).try_into().ok()? })
    }
}

pub fn lease_key(lease: u64) -> Vec<u8> {
    id_key(LEASE, lease)
}

pub fn locks_key(file: LockedFile) -> Vec<u8> {
    [&id_key(LOCKS, file.identity)[..], &[file.kind as u8]].concat()
}

pub fn claimed_key(lease: u64, file: LockedFile) -> Vec<u8> {
    [&two_ids(CLAIMED, lease, file.identity)[..], &[file.kind as u8]].concat()
}

pub fn named_key(directory: InodeId, name: &[u8]) -> Vec<u8> {
    [&id_key(NAMED, directory.0), name].concat()
}

pub fn keys_version_key(directory: InodeId) -> Vec<u8> {
    id_key(KEYS_VERSION, directory.0)
}

pub const META_KEY: &[u8] = &[META];

/// A parsed key. Parsing returns `None` for a key that is not part of the schema (SH-1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Key<'a> {
    Directory(InodeId),
    Living(InodeId, &'a [u8]),
    Dead(InodeId, &'a [u8], Time),
    Birth(InodeId, Time, &'a [u8]),
    Death(InodeId, Time, &'a [u8]),
    File(InodeId),
    Span(InodeId, u64),
    Pieces(InodeId, u64),
    /// The source file (lender), and the file that shares its data (borrower).
    Loan(InodeId, InodeId),
    Mark(InodeId),
    Eden(InodeId),
    PastAttributes(InodeId, Time),
    Archived(InodeId, Time),
    ArchivedXattrs(InodeId, Time),
    /// The time of the garbage collector's visit, and the key of the archived attribute row.
    ArchiveVisit(Time, InodeId, Time),
    Blocks(BlockServiceId, InodeId),
    Count(Subject),
    Listed(Subject, InodeId),
    Domains,
    Visit(Time, InodeId),
    Kept(InodeId),
    Policy(InodeId),
    Child(InodeId, InodeId),
    Untold(InodeId),
    Awaited(InodeId, InodeId),
    Transaction(TransactionId, Step),
    Lease(u64),
    Locks(LockedFile),
    Claimed(u64, LockedFile),
    Named(InodeId, &'a [u8]),
    KeysVersion(InodeId),
    Meta,
    Waiting(InodeId),
}

impl<'a> Key<'a> {
    pub fn parse(key: &'a [u8]) -> Option<Key<'a>> {
        let (&tag, rest) = key.split_first()?;
        match tag {
            META => return rest.is_empty().then_some(Key::Meta),
            DOMAINS => return rest.is_empty().then_some(Key::Domains),
            COUNT => return Subject::parse(rest).map(Key::Count),
            LOCKS => return LockedFile::parse(rest).map(Key::Locks),
            LISTED => {
                let (subject, file) = rest.split_last_chunk::<8>()?;
                return Some(Key::Listed(Subject::parse(subject)?, InodeId(u64::from_be_bytes(*file))));
            }
            _ => {}
        }
        let (first, rest) = take_u64(rest)?;
        let only = |key: Key<'a>| rest.is_empty().then_some(key);
        let then_u64 = || take_u64(rest).filter(|(_, rest)| rest.is_empty()).map(|(second, _)| second);
        match tag {
            DIRECTORY => only(Key::Directory(InodeId(first))),
            LIVING => (!rest.is_empty()).then_some(Key::Living(InodeId(first), rest)),
            DEAD => {
                let (name, death) = rest.split_at_checked(rest.len().checked_sub(9)?)?;
                let (&zero, died_at) = death.split_first()?;
                let (died_at, _) = take_u64(died_at)?;
                (zero == 0 && !name.is_empty()).then_some(Key::Dead(InodeId(first), name, Time(died_at)))
            }
            BIRTH => timed_name(rest).map(|(at, name)| Key::Birth(InodeId(first), at, name)),
            DEATH => timed_name(rest).map(|(at, name)| Key::Death(InodeId(first), at, name)),
            FILE => only(Key::File(InodeId(first))),
            SPAN => Some(Key::Span(InodeId(first), then_u64()?)),
            PIECES => Some(Key::Pieces(InodeId(first), then_u64()?)),
            LOAN => Some(Key::Loan(InodeId(first), InodeId(then_u64()?))),
            MARK => only(Key::Mark(InodeId(first))),
            WAITING => only(Key::Waiting(InodeId(first))),
            EDEN => only(Key::Eden(InodeId(first))),
            PAST_ATTRIBUTES => Some(Key::PastAttributes(InodeId(first), Time(then_u64()?))),
            ARCHIVED => Some(Key::Archived(InodeId(first), Time(then_u64()?))),
            ARCHIVED_XATTRS => Some(Key::ArchivedXattrs(InodeId(first), Time(then_u64()?))),
            ARCHIVE_VISIT => {
                let (inode, until) = take_u64(rest)?;
                let until = u64::from_be_bytes(until.try_into().ok()?);
                Some(Key::ArchiveVisit(Time(first), InodeId(inode), Time(until)))
            }
            BLOCKS => Some(Key::Blocks(BlockServiceId(first), InodeId(then_u64()?))),
            VISIT => Some(Key::Visit(Time(first), InodeId(then_u64()?))),
            LEASE => only(Key::Lease(first)),
            CLAIMED => Some(Key::Claimed(first, LockedFile::parse(rest)?)),
            NAMED => (!rest.is_empty()).then_some(Key::Named(InodeId(first), rest)),
            KEYS_VERSION => only(Key::KeysVersion(InodeId(first))),
            KEPT => only(Key::Kept(InodeId(first))),
            POLICY => only(Key::Policy(InodeId(first))),
            CHILD => Some(Key::Child(InodeId(first), InodeId(then_u64()?))),
            UNPROPAGATED if rest.is_empty() => Some(Key::Untold(InodeId(first))),
            UNPROPAGATED => Some(Key::Awaited(InodeId(first), InodeId(then_u64()?))),
            TRANSACTION => match rest {
                [step] => Some(Key::Transaction(TransactionId(first), Step::from_byte(*step)?)),
                _ => None,
            },
            _ => None,
        }
    }
}

fn timed_name(bytes: &[u8]) -> Option<(Time, &[u8])> {
    let (at, name) = take_u64(bytes)?;
    (!name.is_empty()).then_some((Time(at), name))
}

fn take_u64(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (first, rest) = bytes.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*first), rest))
}

/// Decodes a stored value. A decoding failure means corruption, so it is a table error and not a reply.
pub fn decode<R: Message>(value: Bytes) -> Result<R, TableError> {
    R::decode(value).map_err(|error| TableError(format!("stored row: {error}")))
}

/// Reads and decodes the row under `key`.
pub fn get<R: Message, T: Table + ?Sized>(table: &T, key: &[u8]) -> Result<Option<R>, TableError> {
    table.get(key)?.map(decode).transpose()
}

/// Reads the rows that belong to one id.
pub(crate) trait ShardTable: Table {
    /// Returns the first `limit` rows whose keys begin with `tag id`.
    fn first_rows(&self, tag: u8, id: u64, limit: usize) -> Result<Vec<Row>, TableError> {
        let prefix = id_key(tag, id);
        self.page(&prefix, &prefix_end(&prefix), limit)
    }

    fn has_rows(&self, tag: u8, id: u64) -> Result<bool, TableError> {
        Ok(!self.first_rows(tag, id, 1)?.is_empty())
    }

    /// Calls `each` for the span rows of a file until it returns false.
    fn scan_spans(
        &self,
        file: InodeId,
        each: impl FnMut(&Bytes, &Bytes) -> Result<bool, TableError>,
    ) -> Result<(), TableError> {
        let prefix = id_key(SPAN, file.0);
        scan(self, &prefix, &prefix_end(&prefix), each)
    }
}

impl<T: Table + ?Sized> ShardTable for T {}

// Aliases under the names used in 0.3.0.
#[doc(hidden)]
pub use self::{UNPROPAGATED as UNTOLD, unpropagated_key as untold_key};

#[cfg(test)]
mod tests {
    use eggs_proto::pb::write_op::Op;

    use super::*;

    const DIR: InodeId = InodeId(0x0020_0000_0000_0102);
    const FILE_ID: InodeId = InodeId(0x2020_0000_0000_0003);

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Keys are a stored format, so their encoding must not change.
    #[test]
    fn key_encoding_is_stable() {
        let shape = pb::Shape {
            storage_class: 3,
            data: 4,
            parity: 2,
            in_domains: vec![4, 2],
            on_disks: vec![],
            fit: 0,
            is_small: false,
            on_drives: Vec::new(),
        };
        let fitted = Subject::Shape(pb::Shape { fit: 2, on_drives: vec![3], ..shape.clone() });
        let shape = Subject::Shape(shape);
        let domain = Subject::Domain(7);
        let cases = [
            (count_key(&shape), "4e0003040204020000", Key::Count(shape)),
            (count_key(&fitted), "4e020200030003040204020000", Key::Count(fitted)),
            (
                listed_key(&domain, FILE_ID),
                "550100000000000000072020000000000003",
                Key::Listed(domain, FILE_ID),
            ),
            (DOMAINS_KEY.to_vec(), "57", Key::Domains),
            (directory_key(DIR), "440020000000000102", Key::Directory(DIR)),
            (living_key(DIR, b"ab"), "4c00200000000001026162", Key::Living(DIR, b"ab")),
            (
                dead_key(DIR, b"ab", Time(5)),
                "5800200000000001026162000000000000000005",
                Key::Dead(DIR, b"ab", Time(5)),
            ),
            (
                birth_key(DIR, Time(5), b"a"),
                "620020000000000102000000000000000561",
                Key::Birth(DIR, Time(5), b"a"),
            ),
            (
                death_key(DIR, Time(5), b"a"),
                "640020000000000102000000000000000561",
                Key::Death(DIR, Time(5), b"a"),
            ),
            (file_key(FILE_ID), "462020000000000003", Key::File(FILE_ID)),
            (span_key(FILE_ID, 255), "53202000000000000300000000000000ff", Key::Span(FILE_ID, 255)),
            (pieces_key(FILE_ID, 255), "51202000000000000300000000000000ff", Key::Pieces(FILE_ID, 255)),
            (loan_key(FILE_ID, DIR), "5220200000000000030020000000000102", Key::Loan(FILE_ID, DIR)),
            (mark_key(FILE_ID), "562020000000000003", Key::Mark(FILE_ID)),
            (waiting_key(FILE_ID), "772020000000000003", Key::Waiting(FILE_ID)),
            (eden_key(FILE_ID), "452020000000000003", Key::Eden(FILE_ID)),
            (
                past_attributes_key(FILE_ID, Time(5)),
                "4120200000000000030000000000000005",
                Key::PastAttributes(FILE_ID, Time(5)),
            ),
            (
                blocks_key(BlockServiceId(7), FILE_ID),
                "4200000000000000072020000000000003",
                Key::Blocks(BlockServiceId(7), FILE_ID),
            ),
            (visit_key(Time(5), DIR), "4700000000000000050020000000000102", Key::Visit(Time(5), DIR)),
            (policy_key(DIR), "500020000000000102", Key::Policy(DIR)),
            (child_key(DIR, FILE_ID), "4300200000000001022020000000000003", Key::Child(DIR, FILE_ID)),
            (unpropagated_key(DIR), "480020000000000102", Key::Untold(DIR)),
            (awaited_key(DIR, FILE_ID), "4800200000000001022020000000000003", Key::Awaited(DIR, FILE_ID)),
            (kept_key(DIR), "4b0020000000000102", Key::Kept(DIR)),
            (
                transaction_key(TransactionId(9), Step::LinkEdge),
                "5400000000000000091a",
                Key::Transaction(TransactionId(9), Step::LinkEdge),
            ),
            (META_KEY.to_vec(), "4d", Key::Meta),
        ];
        for (key, golden, parsed) in cases {
            assert_eq!(hex(&key), golden);
            assert_eq!(Key::parse(&key), Some(parsed));
        }
    }

    /// Returns the field number of an operation in `WriteOp`. Numbers from 16 on are encoded in the first two
    /// bytes.
    fn number(op: Op) -> u16 {
        let bytes = prost::Message::encode_to_vec(&pb::WriteOp { op: Some(op) });
        (u16::from(bytes[0] & 0x7f) | (u16::from(bytes[1]) << 7)) >> 3
    }

    #[test]
    fn step_numbers_match_field_numbers() {
        macro_rules! compare {
            ($clients:tt $daemons:tt { $($step:ident $number:literal $module:ident::$function:ident;)* }) => {
                $(assert_eq!(number(Op::$step(pb::$step::default())), $number);)*
            };
        }
        eggs_proto::shard_writes!(compare);
    }

    #[test]
    fn malformed_keys_do_not_parse() {
        for key in [
            &b""[..],
            b"Q00000000",
            b"D0000000",
            b"D000000000",
            b"L00000000",
            b"X00000000\x0000000000",
            b"X00000000a\x0100000000",
            b"S00000000",
            b"T00000000\x01",
            b"M0",
            b"N\x00342\x00",
            b"N\x00342\x00\x00\x00",
            b"U\x0100000000",
        ] {
            assert_eq!(Key::parse(key), None, "{key:?}");
        }
    }

    #[test]
    fn keys_of_deleted_entries_sort_by_name_then_time() {
        let mut keys = vec![
            dead_key(DIR, b"a", Time(1)),
            dead_key(DIR, b"a", Time(u64::MAX)),
            dead_name_end(DIR, b"a"),
            dead_key(DIR, b"a\x01", Time(0)),
            dead_key(DIR, b"a!", Time(0)),
            dead_key(DIR, b"b", Time(0)),
        ];
        let sorted = keys.clone();
        keys.sort();
        // A name may continue with the byte 1, so the end key of "a" must not sort after that name's deaths.
        assert_eq!(keys, sorted);
    }
}
