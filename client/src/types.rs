//! The types of arguments and results.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::xattr_alias::HIDDEN;
use eggs_proto::{Device, InodeId, InodeType, SpecialFile, Time, pb, xattr_alias};
use eggs_wire::Trust;

pub use pb::{NewAttributes, Policies, PolicyKind, Span};

/// The settings of a client. [`ClientBuilder`](crate::ClientBuilder) sets them, and has those that are added later.
#[derive(Debug, Clone)]
pub struct Options {
    /// Addresses of shuckle, `host:port`. One that answers is enough, since it names the others.
    pub shuckle: Vec<String>,
    /// How long an operation is tried before the cluster counts as unreachable.
    pub timeout: Duration,
    /// If a metadata replica is silent for this long, the others are asked too. The delay grows while replies are slow.
    pub another_after: Duration,
    /// The cluster secret. In an open cluster, calls that change the cluster itself need it. A closed cluster accepts clients with this
    /// secret, and those with a [`Login`](crate::Login). With either, connections to other hosts are encrypted.
    pub secret: Option<ClusterSecret>,
    /// How long a block service may take to answer before it counts as failed.
    pub block_timeout: Duration,
    /// Whether slow reads are hedged. If a fetch takes longer than usual for its block service or for the
    /// others, other blocks are fetched too, and services that were late are not asked first for a while.
    /// Without this, a read works around failures only.
    pub hedge: bool,
    /// A fetch that makes no progress in this time is late, even if its block service is usually slower.
    pub hedge_after_max: Duration,
    /// Bytes that a sequential read fetches ahead. Unless this is less than the default, a reader that waits gets more on a cluster with
    /// several hosts or hard disks, from the same memory as a [`FileWriter`](crate::FileWriter).
    pub read_ahead: u64,
}

pub const DEFAULT_SHUCKLE: &str = "127.0.0.1:5000";
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const DEFAULT_READ_AHEAD: u64 = 32 << 20;

impl Default for Options {
    fn default() -> Options {
        Options {
            shuckle: vec![DEFAULT_SHUCKLE.to_owned()],
            timeout: DEFAULT_TIMEOUT,
            another_after: Duration::from_millis(500),
            secret: None,
            block_timeout: Duration::from_secs(10),
            hedge: true,
            hedge_after_max: Duration::from_millis(1000),
            read_ahead: DEFAULT_READ_AHEAD,
        }
    }
}

impl Options {
    /// The defaults, with one address of shuckle.
    pub fn new(shuckle: impl Into<String>) -> Options {
        Options { shuckle: vec![shuckle.into()], ..Options::default() }
    }
}

/// The secret that only those who run the cluster have. It does not appear in logs, errors or debug output.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterSecret {
    bytes: Bytes,
    is_closed: bool,
    is_upgraded: bool,
    owner: Option<u32>,
}

impl ClusterSecret {
    pub fn new(secret: impl Into<Bytes>) -> ClusterSecret {
        ClusterSecret { bytes: secret.into(), is_closed: false, is_upgraded: false, owner: None }
    }

    /// Sets whether the cluster is known to be closed, which the file of the secret records (`docs/internals/formats.md`). For a closed cluster,
    /// the client encrypts from its first request on, instead of waiting until the cluster reports that it is closed.
    #[must_use]
    pub fn closed(self, is_closed: bool) -> ClusterSecret {
        ClusterSecret { is_closed, ..self }
    }

    /// Sets whether the cluster is known to have no store of 0.1.0, which a file beside the secret records (`docs/internals/formats.md`). The
    /// client then sends the secret only to ports that prove that they belong to the cluster, from its first request on.
    #[must_use]
    pub fn upgraded(self, is_upgraded: bool) -> ClusterSecret {
        ClusterSecret { is_upgraded, ..self }
    }

    /// Sets the id of the user who owns the file of the secret. A service of 0.1.0 on this host cannot prove that it belongs to the
    /// cluster, so the client uses it only if that user, root or the user of this process runs it.
    #[must_use]
    pub fn owned_by(self, owner: Option<u32>) -> ClusterSecret {
        ClusterSecret { owner, ..self }
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        self.bytes.clone()
    }

    /// `None` if the secret does not have 32 bytes.
    pub(crate) fn trust(&self) -> Option<Trust> {
        let trust = Trust::of_secret(<&[u8; 32]>::try_from(&self.bytes[..]).ok()?).owned_by(self.owner);
        if self.is_upgraded {
            trust.learn_level(eggs_proto::limits::LEVEL_PAST);
        }
        if self.is_closed {
            trust.close();
        }
        Some(trust)
    }
}

impl std::fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterSecret")
    }
}

/// The extended attribute by which [`Metadata`] has the number of names. It is not stored.
const LINKS: &[u8] = b"eggs.links";
/// As [`LINKS`], for [`Metadata::hole_bytes`].
const HOLES: &[u8] = b"eggs.holes";

/// Attributes of an inode.
#[derive(Debug, Clone, PartialEq)]
pub struct Metadata {
    pub inode: InodeId,
    /// Pipes, sockets and devices are files here: see [`Metadata::special_file`].
    pub kind: InodeType,
    /// Bytes of a file; of a symbolic link, the length of its target; 0 for a directory.
    pub size: u64,
    pub created_at: Time,
    /// The modification time, as users have set it. It may be before 1970: [`crate::system_time`] converts it. Unset if it is
    /// unknown, as for directories in the past.
    pub mtime: Time,
    /// As `mtime`.
    pub atime: Time,
    /// When contents, attributes or name changed last. Unset if it is unknown, as for inodes that an earlier version made.
    pub changed_at: Time,
    /// When the first version of a file was made, or the time that its writer set. Has the form of `mtime`. Unset for directories.
    pub born_at: Time,
    /// A number that all versions of a file share when programs replace it on saving. The inode's own id if no other was set.
    pub identity: u64,
    /// Permission bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// CRC-32 (ISO-HDLC) of the whole contents of a file.
    pub crc: Option<u32>,
    /// For directories: the directory that owns it. Null if it was removed; the root owns itself. See also [`Metadata::anchor`].
    pub parent: Option<InodeId>,
    pub xattrs: Vec<(Bytes, Bytes)>,
    /// For directories: the policies that are set on it, without the inherited ones
    /// ([`crate::Client::policies`]).
    pub policies: Option<Policies>,
    /// The number of a device; 0 for everything else.
    pub device: Device,
    /// For an instant in the past: whether mode, owner, times and extended attributes may be those of a later instant. The cluster
    /// keeps those of snapshots, those of the last hour, and the latest changes of each inode.
    pub is_later: bool,
}

impl Metadata {
    /// Checks that the answer is about `inode`. An answer about another inode is an error. A link gives way to its version.
    pub(crate) fn from_wire(inode: InodeId, wire: pb::Attributes) -> Result<Metadata, crate::ClientError> {
        let kind = inode.kind().filter(|_| InodeId(wire.inode) == inode);
        let kind = kind.ok_or_else(|| crate::ClientError::other_reply("attributes"))?;
        let directory = kind == InodeType::Directory;
        let inode = wire.linked.map_or(inode, |linked| InodeId(linked.version));
        let mut xattrs: Vec<_> = wire.xattrs.into_iter().map(|xattr| (xattr.name, xattr.value)).collect();
        // A program may have copied it from another file.
        xattrs.retain(|(name, _)| name != HOLES && !name.starts_with(HIDDEN));
        let hidden = xattr_alias::settle(&mut xattrs, (!directory).then_some(Time(wire.mtime)));
        // tar sets the notes of a file while it is empty, so the mount that writes it next needs them.
        if !hidden.is_empty() && !directory && wire.size == 0 {
            xattrs.extend(hidden.into_iter().map(|(name, value)| ([HIDDEN, &name].concat().into(), value)));
            xattrs.sort();
        }
        let links = wire.linked.map(|linked| (LINKS, u64::from(linked.names)));
        let holes = (wire.hole_bytes > 0).then_some((HOLES, wire.hole_bytes));
        for (added, number) in links.into_iter().chain(holes) {
            let place = xattrs.partition_point(|(name, _)| &name[..] < added);
            xattrs.insert(place, (Bytes::from_static(added), number.to_string().into()));
        }
        Ok(Metadata {
            inode,
            kind,
            size: wire.size,
            created_at: Time(wire.created_at),
            mtime: Time(wire.mtime),
            atime: Time(wire.atime),
            changed_at: Time(wire.changed_at),
            born_at: Time(wire.born_at),
            identity: if wire.identity == 0 { inode.0 } else { wire.identity },
            mode: wire.mode,
            uid: wire.uid,
            gid: wire.gid,
            crc: wire.crc,
            parent: wire
                .parent
                .filter(|_| directory)
                .or(wire.linked.map(|linked| linked.anchor))
                .map(InodeId),
            xattrs,
            policies: if directory { Some(wire.policies.unwrap_or_default()) } else { None },
            device: Device(wire.device),
            is_later: wire.later,
        })
    }

    /// For a file that has or had hard links: an id that all its names and versions share.
    pub fn anchor(&self) -> Option<InodeId> {
        self.parent.filter(|parent| parent.is_anchor())
    }

    /// How many names a file with hard links has; 1 for everything else. For an instant in the past, names that were made or deleted at
    /// other times count too. `xattrs` has this number as `eggs.links`.
    pub fn links(&self) -> u32 {
        self.anchor().and_then(|_| self.number(LINKS)).unwrap_or(1)
    }

    /// How much of a file is holes; 0 if 0.3.0 or an earlier version stored it. `xattrs` has other numbers than 0 as `eggs.holes`.
    pub fn hole_bytes(&self) -> u64 {
        self.number(HOLES).unwrap_or(0).min(self.size)
    }

    fn number<N: std::str::FromStr>(&self, xattr: &[u8]) -> Option<N> {
        let (_, value) = self.xattrs.iter().find(|(name, _)| name == xattr)?;
        std::str::from_utf8(value).ok()?.parse().ok()
    }

    /// The extended attributes that are stored.
    pub fn stored_xattrs(&self) -> Vec<(Bytes, Bytes)> {
        let is_added = |name: &Bytes| name == LINKS || name == HOLES || name.starts_with(HIDDEN);
        self.xattrs.iter().filter(|(name, _)| !is_added(name)).cloned().collect()
    }

    pub fn is_directory(&self) -> bool {
        self.kind == InodeType::Directory
    }

    /// Whether it is a regular file.
    pub fn is_file(&self) -> bool {
        self.inode.is_file()
    }

    /// Which pipe, socket or device it is. These have no contents, and cannot be opened here.
    pub fn special_file(&self) -> Option<SpecialFile> {
        self.inode.special_file()
    }

    pub fn is_symlink(&self) -> bool {
        self.kind == InodeType::Symlink
    }
}

/// What to list, and how. Further options are methods of [`Listing`](crate::Listing).
#[derive(Debug, Clone, Default)]
pub struct ListOptions {
    /// For the living map: list it as of this instant; unset is now.
    pub at: Time,
    /// Whether to list the dead map instead of the living one.
    pub dead: bool,
    /// For the dead map: only what died in [since, until); unset is unbounded.
    pub since: Time,
    pub until: Time,
    /// Only names that start with this.
    pub prefix: Bytes,
    /// Only names after this one.
    pub after: Bytes,
    /// Whether to fill in [`Entry::metadata`]. Directories cost a request each; these are made in parallel.
    pub attributes: bool,
    /// Entries in a page; 0 is the default.
    pub page: u32,
}

/// One death of one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Death {
    pub directory: InodeId,
    pub name: Bytes,
    pub target: InodeId,
    pub created_at: Time,
    pub died_at: Time,
    /// Whether what died is still dead. If not, it was moved away, or undeleted since.
    pub owned: bool,
}

/// One entry of a directory.
#[derive(Debug, Clone, PartialEq)]
pub struct Entry {
    pub name: Bytes,
    pub target: InodeId,
    pub created_at: Time,
    /// Set in the dead map only.
    pub died_at: Option<Time>,
    /// In the dead map: false if the inode lives on elsewhere.
    pub owned: bool,
    /// Set if it was asked for; `None` if the inode is gone.
    pub metadata: Option<Metadata>,
}

impl Entry {
    /// The name as text. Bytes that are not UTF-8 are replaced.
    pub fn name_lossy(&self) -> std::borrow::Cow<'_, str> {
        String::from_utf8_lossy(&self.name)
    }

    /// As [`Metadata::kind`].
    pub fn kind(&self) -> InodeType {
        self.target.kind().unwrap_or(InodeType::File)
    }
}

/// What to do if a new name exists already.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Replace {
    /// Refuse with "file exists".
    #[default]
    Refuse,
    /// Move an existing file or symbolic link to the dead map. A directory is refused.
    File,
}

impl Replace {
    pub(crate) fn to_wire(self) -> i32 {
        match self {
            Replace::Refuse => pb::Replace::Refuse as i32,
            Replace::File => pb::Replace::File as i32,
        }
    }
}

/// What a new file or directory can get beside [`NewAttributes`]. Directories have neither `born_at` nor `identity`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MoreAttributes {
    /// The access time, as [`crate::file_time`] makes it. `None`: now.
    pub atime: Option<Time>,
    /// The birth time, in the same form. `None`: when the first version was made.
    pub born_at: Option<Time>,
    /// Names and values, in any order.
    pub xattrs: Vec<(Bytes, Bytes)>,
    /// The [`Metadata::identity`] of the file of which this is a new version. 0: the identity of the file that it replaces, or its own
    /// inode id.
    pub identity: u64,
}

/// Some options of a new file, as one value. [`NewEntry`](crate::NewEntry) has all of them.
#[derive(Debug, Clone, Default)]
pub struct CreateOptions {
    /// If unset: mode 0644 (directories 0755, symbolic links 0777), uid and gid 0, and as mtime the time of
    /// publishing.
    pub attributes: Option<NewAttributes>,
    pub replace: Replace,
    /// The expected size in bytes, if it is known. It only saves memory.
    pub size_hint: Option<u64>,
}

/// A file of a batch ([`crate::Directory::put_many`]).
#[derive(Debug, Clone, Default)]
pub struct SmallFile {
    pub name: Bytes,
    pub contents: Bytes,
    pub attributes: Option<NewAttributes>,
    pub replace: Replace,
}

/// A file that now has its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Published {
    pub inode: InodeId,
    pub size: u64,
    pub crc: u32,
    pub created_at: Time,
    /// What had the name before.
    pub replaced: Option<InodeId>,
}

/// A new directory, link, pipe, socket or device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Made {
    pub inode: InodeId,
    /// When it was made. Times that were not given have this value, too. `None` if unknown, as for directories that the coordinator makes.
    pub at: Option<Time>,
}

/// What a move has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moved {
    /// What had the new name before.
    pub replaced: Option<InodeId>,
    /// When the directories changed. `None` if unknown, as for moves that the coordinator makes.
    pub at: Option<Time>,
}

/// Changes of attributes. What is `None` stays as it is.
#[derive(Debug, Clone, Default)]
pub struct AttributeChanges {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// As [`crate::file_time`] makes it.
    pub mtime: Option<Time>,
    pub atime: Option<Time>,
    pub set_xattrs: Vec<(Bytes, Bytes)>,
    pub remove_xattrs: Vec<Bytes>,
}

/// How much of the past of a directory is kept. What is `None` stays as it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeptPast {
    /// How far back every instant can be read. [`Duration::MAX`]: without limit.
    pub time: Option<Duration>,
    /// The most old versions that are kept of one name. [`u32::MAX`]: all.
    pub versions: Option<u32>,
    /// For how many days the janitor makes and keeps a daily snapshot. `weekly` is the same for weeks.
    pub daily: Option<u32>,
    pub weekly: Option<u32>,
}

/// What a process needs to continue an unfinished file. Its holder can write the file, name it and give it up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unfinished {
    pub file: InodeId,
    pub cookie: u64,
}

/// The policies of a directory.
#[derive(Debug, Clone, PartialEq)]
pub struct DirectoryPolicies {
    /// The policies that are set on the directory.
    pub own: Policies,
    /// The policies that apply there: its own, inherited ones, and defaults. Every field is present.
    pub effective: Policies,
}

/// Where a path leads.
#[derive(Debug, Clone, PartialEq)]
pub struct Resolved {
    pub inode: InodeId,
    /// The directory in which it was found; null for the root.
    pub directory: InodeId,
    pub created_at: Time,
    pub metadata: Metadata,
    /// The policies that apply in that directory, or in the inode itself if it is a directory.
    pub policies: Policies,
}

/// A person or program that may use a closed cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub role: UserRole,
    pub added_at: Time,
}

/// What the cluster lets a user do. Each role may also do what those before it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserRole {
    Reader,
    Writer,
    Admin,
    /// Any other [`ClusterRole`](crate::ClusterRole). [`Client::add_user`](crate::Client::add_user) refuses it.
    Unknown,
}

impl UserRole {
    /// The role as people type it, in lower case.
    pub fn name(self) -> &'static str {
        match self {
            UserRole::Reader => "reader",
            UserRole::Writer => "writer",
            UserRole::Admin => "admin",
            UserRole::Unknown => "unknown",
        }
    }

    pub(crate) fn from_wire(role: pb::UserRole) -> UserRole {
        match role {
            pb::UserRole::Reader => UserRole::Reader,
            pb::UserRole::Writer => UserRole::Writer,
            pb::UserRole::Admin => UserRole::Admin,
            pb::UserRole::Unspecified | pb::UserRole::None | pb::UserRole::Gateway => UserRole::Unknown,
        }
    }

    pub(crate) fn to_wire(self) -> i32 {
        match self {
            UserRole::Reader => pb::UserRole::Reader as i32,
            UserRole::Writer => pb::UserRole::Writer as i32,
            UserRole::Admin => pb::UserRole::Admin as i32,
            UserRole::Unknown => pb::UserRole::Unspecified as i32,
        }
    }
}

/// What [`crate::Client::fsck`] found.
#[derive(Debug, Clone, Default)]
pub struct FsckReport {
    pub findings: Vec<FsckFinding>,
    pub shards_checked: u32,
    pub rows: u64,
    pub directories: u64,
    pub files: u64,
    /// Directories to which names lead from the root.
    pub directories_reached: u64,
    /// Living entries of these directories.
    pub entries: u64,
    /// Directories that have an owner but no edge that leads to them, or that are below themselves. Of a lost
    /// tree, only the top counts.
    pub orphans: u64,
}

#[derive(Debug, Clone)]
pub struct FsckFinding {
    /// The invariant that is broken ("SH-3"), or what is wrong with the tree ("orphan", "loop", "two names",
    /// "wrong owner", "not listed", "stuck lock"), or "recovered" if shards still wait for an admin's fsck.
    pub invariant: String,
    /// Where it is broken: "shard 7", "/a/b".
    pub place: String,
    pub message: String,
}

/// How far [`crate::Client::fsck`] has come.
#[derive(Debug, Clone, Copy)]
pub struct FsckProgress {
    pub shards_checked: u32,
    pub rows: u64,
    pub directories_reached: u64,
    pub findings: usize,
}

/// The state of one shard, as the shard itself reports it.
#[derive(Debug, Clone)]
pub struct ShardState {
    pub shard: u32,
    pub status: Result<pb::ShardStatusReply, crate::ClientError>,
}
