//! The types of arguments and results.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::xattr_alias::HIDDEN;
use eggs_proto::{Device, InodeId, InodeType, SpecialFile, Time, pb, xattr_alias};
use eggs_wire::Trust;

pub use pb::{NewAttributes, Policies, PolicyKind, Span};

/// The settings of a client. [`ClientBuilder`](crate::ClientBuilder) sets them, and also offers settings that
/// were added later.
#[derive(Debug, Clone)]
pub struct Options {
    /// Addresses of shuckle (the registry), as `host:port`. One reachable address is enough, because it
    /// reports the others.
    pub shuckle: Vec<String>,
    /// How long an operation is retried before the cluster counts as unreachable.
    pub timeout: Duration,
    /// How long to wait for a metadata replica before the other replicas are asked too. The delay grows while
    /// replies are slow.
    pub another_after: Duration,
    /// The cluster secret. In an open cluster, calls that change the cluster itself need it. A closed cluster
    /// accepts clients that have this secret or a [`Login`](crate::Login). With either, connections to other
    /// hosts are encrypted.
    pub secret: Option<ClusterSecret>,
    /// How long a block service may take to answer before it counts as failed.
    pub block_timeout: Duration,
    /// Whether slow reads are hedged. If a fetch takes longer than usual for its block service or for the
    /// other services, other blocks are fetched too, and the slow services are deprioritized for a while.
    /// Without hedging, a read only works around failures.
    pub hedge: bool,
    /// Time without progress after which a fetch counts as slow, even if its block service is usually slower
    /// than that.
    pub hedge_after_max: Duration,
    /// Number of bytes that a sequential read fetches ahead. On a cluster with several hosts or hard disks, a
    /// reader that has to wait gets a larger window unless this is below the default. The extra memory comes
    /// from the pool that a [`FileWriter`](crate::FileWriter) uses.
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
    /// Returns the default options with one shuckle address.
    pub fn new(shuckle: impl Into<String>) -> Options {
        Options { shuckle: vec![shuckle.into()], ..Options::default() }
    }
}

/// The secret that only the cluster's operators have. It does not appear in logs, errors or debug output.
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

    /// Sets whether the cluster is known to be closed, as recorded in the secret file
    /// (`docs/internals/formats.md`). For a closed cluster, the client encrypts from its first request on,
    /// instead of waiting until the cluster reports that it is closed.
    #[must_use]
    pub fn closed(self, is_closed: bool) -> ClusterSecret {
        ClusterSecret { is_closed, ..self }
    }

    /// Sets whether the cluster is known to have no store running 0.1.0, as recorded in a file next to the
    /// secret (`docs/internals/formats.md`). If so, the client sends the secret only to ports that prove that
    /// they belong to the cluster, from its first request on.
    #[must_use]
    pub fn upgraded(self, is_upgraded: bool) -> ClusterSecret {
        ClusterSecret { is_upgraded, ..self }
    }

    /// Sets the id of the user who owns the secret file. A 0.1.0 service on this host cannot prove that it
    /// belongs to the cluster, so the client uses it only if it runs as that user, as root, or as the user of
    /// this process.
    #[must_use]
    pub fn owned_by(self, owner: Option<u32>) -> ClusterSecret {
        ClusterSecret { owner, ..self }
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        self.bytes.clone()
    }

    /// Derives the trust settings from the secret. Returns `None` if the secret is not 32 bytes long.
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

/// The synthetic extended attribute in which [`Metadata`] carries the number of hard links. It is not stored.
const LINKS: &[u8] = b"eggs.links";
/// The synthetic extended attribute that carries [`Metadata::hole_bytes`]. Like [`LINKS`], it is not stored.
const HOLES: &[u8] = b"eggs.holes";

/// Attributes of an inode.
#[derive(Debug, Clone, PartialEq)]
pub struct Metadata {
    pub inode: InodeId,
    /// The type of the inode. Pipes, sockets and devices count as files: see [`Metadata::special_file`].
    pub kind: InodeType,
    /// The size of a file in bytes, the length of a symbolic link's target, or 0 for a directory.
    pub size: u64,
    pub created_at: Time,
    /// The modification time, which users can set. It may be before 1970; [`crate::system_time`] converts it.
    /// Unset if it is unknown, as for directories at a past instant.
    pub mtime: Time,
    /// The access time, in the same format as `mtime`.
    pub atime: Time,
    /// When the contents, attributes or name last changed. Unset if it is unknown, as for inodes that an
    /// earlier version created.
    pub changed_at: Time,
    /// The birth time: when the first version of a file was created, or the time that its writer set. It has
    /// the same format as `mtime`, and is unset for directories.
    pub born_at: Time,
    /// A number that all versions of a file share when programs replace the file on saving. Defaults to the
    /// inode's own id.
    pub identity: u64,
    /// Permission bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// CRC-32 (ISO-HDLC) of the whole contents of a file.
    pub crc: Option<u32>,
    /// The parent that owns a directory, or null if the directory was removed. The root is its own parent.
    /// For files, see [`Metadata::anchor`].
    pub parent: Option<InodeId>,
    pub xattrs: Vec<(Bytes, Bytes)>,
    /// The policies that are set on a directory, without the inherited ones ([`crate::Client::policies`]).
    /// `None` for other inodes.
    pub policies: Option<Policies>,
    /// The device number of a device file, or 0 for everything else.
    pub device: Device,
    /// Whether the mode, owner, times and extended attributes may come from a later instant than the past
    /// instant that was requested. The cluster keeps these attributes for snapshots, for the last hour, and
    /// for the latest changes of each inode.
    pub is_later: bool,
}

impl Metadata {
    /// Converts the attributes in a reply, and fails if they are not about `inode`. A hard link is replaced
    /// by the version that it points to.
    pub(crate) fn from_wire(inode: InodeId, wire: pb::Attributes) -> Result<Metadata, crate::ClientError> {
        let kind = inode.kind().filter(|_| InodeId(wire.inode) == inode);
        let kind = kind.ok_or_else(|| crate::ClientError::other_reply("attributes"))?;
        let directory = kind == InodeType::Directory;
        let inode = wire.linked.map_or(inode, |linked| InodeId(linked.version));
        let mut xattrs: Vec<_> = wire.xattrs.into_iter().map(|xattr| (xattr.name, xattr.value)).collect();
        // Drop stored attributes that have synthetic names. A program may have copied them from another file.
        xattrs.retain(|(name, _)| name != HOLES && !name.starts_with(HIDDEN));
        let hidden = xattr_alias::settle(&mut xattrs, (!directory).then_some(Time(wire.mtime)));
        // Pass on the hidden extended attributes of an empty file. tar sets a file's extended attributes
        // while the file is still empty, so the mount that writes the file next needs them.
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

    /// Returns the id that all names and versions of a file share, if the file has or had hard links.
    pub fn anchor(&self) -> Option<InodeId> {
        self.parent.filter(|parent| parent.is_anchor())
    }

    /// Returns the number of names of a file with hard links, or 1 for everything else. For a past instant,
    /// names that were created or deleted at other times count too. `xattrs` includes this number as
    /// `eggs.links`.
    pub fn links(&self) -> u32 {
        self.anchor().and_then(|_| self.number(LINKS)).unwrap_or(1)
    }

    /// Returns the number of bytes of a file that are holes, or 0 if 0.3.0 or an earlier version stored the
    /// file. `xattrs` includes a non-zero value as `eggs.holes`.
    pub fn hole_bytes(&self) -> u64 {
        self.number(HOLES).unwrap_or(0).min(self.size)
    }

    fn number<N: std::str::FromStr>(&self, xattr: &[u8]) -> Option<N> {
        let (_, value) = self.xattrs.iter().find(|(name, _)| name == xattr)?;
        std::str::from_utf8(value).ok()?.parse().ok()
    }

    /// Returns the stored extended attributes, without the synthetic ones.
    pub fn stored_xattrs(&self) -> Vec<(Bytes, Bytes)> {
        let is_added = |name: &Bytes| name == LINKS || name == HOLES || name.starts_with(HIDDEN);
        self.xattrs.iter().filter(|(name, _)| !is_added(name)).cloned().collect()
    }

    pub fn is_directory(&self) -> bool {
        self.kind == InodeType::Directory
    }

    /// Returns whether the inode is a regular file.
    pub fn is_file(&self) -> bool {
        self.inode.is_file()
    }

    /// Returns the kind of special file, if the inode is a pipe, socket or device. Special files have no
    /// contents, and cannot be opened with this library.
    pub fn special_file(&self) -> Option<SpecialFile> {
        self.inode.special_file()
    }

    pub fn is_symlink(&self) -> bool {
        self.kind == InodeType::Symlink
    }
}

/// Options for listing a directory. Further options are methods of [`Listing`](crate::Listing).
#[derive(Debug, Clone, Default)]
pub struct ListOptions {
    /// The instant at which to list the live entries. An unset time means the present.
    pub at: Time,
    /// Whether to list the deleted entries (the dead map) instead of the live ones.
    pub dead: bool,
    /// Limits a listing of deleted entries to those deleted in `[since, until)`. An unset time means no
    /// bound.
    pub since: Time,
    pub until: Time,
    /// Lists only names that start with this prefix.
    pub prefix: Bytes,
    /// Lists only names that sort after this name.
    pub after: Bytes,
    /// Whether to fill in [`Entry::metadata`]. Each subdirectory costs one request, and these requests run in
    /// parallel.
    pub attributes: bool,
    /// Number of entries per page, or 0 for the default.
    pub page: u32,
}

/// A deleted directory entry: one occasion on which a name was deleted, replaced or moved away.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Death {
    pub directory: InodeId,
    pub name: Bytes,
    pub target: InodeId,
    pub created_at: Time,
    pub died_at: Time,
    /// Whether the entry still owns its inode. If not, the inode was moved away, or has been undeleted since.
    pub owned: bool,
}

/// One entry of a directory.
#[derive(Debug, Clone, PartialEq)]
pub struct Entry {
    pub name: Bytes,
    pub target: InodeId,
    pub created_at: Time,
    /// When the entry was deleted, replaced or moved away. Set only in a listing of deleted entries.
    pub died_at: Option<Time>,
    /// Whether a deleted entry still owns its inode. False if the inode lives on under another name.
    pub owned: bool,
    /// The attributes, if they were requested and the inode still exists.
    pub metadata: Option<Metadata>,
}

impl Entry {
    /// Returns the name as text, with invalid UTF-8 replaced.
    pub fn name_lossy(&self) -> std::borrow::Cow<'_, str> {
        String::from_utf8_lossy(&self.name)
    }

    /// Returns the type of the target, as in [`Metadata::kind`].
    pub fn kind(&self) -> InodeType {
        self.target.kind().unwrap_or(InodeType::File)
    }
}

/// The behavior when a new name already exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Replace {
    /// Fail with "file exists".
    #[default]
    Refuse,
    /// Replace an existing file or symbolic link, which becomes a deleted entry. Fail if the existing entry
    /// is a directory.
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

/// Attributes that a new file or directory can get in addition to [`NewAttributes`]. Directories have neither
/// `born_at` nor `identity`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MoreAttributes {
    /// The access time, as returned by [`crate::file_time`]. Defaults to the current time.
    pub atime: Option<Time>,
    /// The birth time, in the same format as `atime`. Defaults to the creation time of the first version.
    pub born_at: Option<Time>,
    /// Extended attributes as pairs of name and value, in any order.
    pub xattrs: Vec<(Bytes, Bytes)>,
    /// The [`Metadata::identity`] of the file of which this is a new version. If 0, the file gets the
    /// identity of the file that it replaces, or else its own inode id.
    pub identity: u64,
}

/// Some options of a new file, as one value. [`NewEntry`](crate::NewEntry) has all of them.
#[derive(Debug, Clone, Default)]
pub struct CreateOptions {
    /// The attributes of the new file. The defaults are mode 0644 (0755 for directories, 0777 for symbolic
    /// links), uid and gid 0, and the time of publishing as mtime.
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

/// A file that has been published under its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Published {
    pub inode: InodeId,
    pub size: u64,
    pub crc: u32,
    pub created_at: Time,
    /// The inode that had the name before, if any.
    pub replaced: Option<InodeId>,
}

/// A new directory, link, pipe, socket or device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Made {
    pub inode: InodeId,
    /// When the inode was created. Timestamps that were not specified have this value too. `None` if unknown,
    /// as for directories that the coordinator creates.
    pub at: Option<Time>,
}

/// The result of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moved {
    /// The inode that had the new name before, if any.
    pub replaced: Option<InodeId>,
    /// When the directories changed. `None` if unknown, as for moves that the coordinator performs.
    pub at: Option<Time>,
}

/// Changes to attributes. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, Default)]
pub struct AttributeChanges {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// The new modification time, as returned by [`crate::file_time`].
    pub mtime: Option<Time>,
    pub atime: Option<Time>,
    pub set_xattrs: Vec<(Bytes, Bytes)>,
    pub remove_xattrs: Vec<Bytes>,
}

/// A retention policy: how much of a directory's history is kept. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeptPast {
    /// How far back every instant can be read. [`Duration::MAX`] means no limit.
    pub time: Option<Duration>,
    /// Maximum number of old versions that are kept for one name. [`u32::MAX`] keeps all versions.
    pub versions: Option<u32>,
    /// Number of days for which the janitor creates and keeps daily snapshots. `weekly` is the number of
    /// weeks for weekly snapshots.
    pub daily: Option<u32>,
    pub weekly: Option<u32>,
}

/// A handle with which a process can continue an unfinished file. Its holder can write, publish or abandon
/// the file.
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
    /// The policies that apply in the directory: its own, inherited ones, and defaults. Every field is
    /// present.
    pub effective: Policies,
}

/// The result of resolving a path.
#[derive(Debug, Clone, PartialEq)]
pub struct Resolved {
    pub inode: InodeId,
    /// The directory in which the entry was found, or null for the root.
    pub directory: InodeId,
    pub created_at: Time,
    pub metadata: Metadata,
    /// The policies that apply in `directory`, or in the inode itself if it is a directory.
    pub policies: Policies,
}

/// A person or program that may use a closed cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub role: UserRole,
    pub added_at: Time,
}

/// A user's role in the cluster. Each role includes the rights of the roles listed before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserRole {
    Reader,
    Writer,
    Admin,
    /// Any other [`ClusterRole`](crate::ClusterRole). [`Client::add_user`](crate::Client::add_user) rejects
    /// it.
    Unknown,
}

impl UserRole {
    /// Returns the role's name as users type it, in lower case.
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

/// The result of [`crate::Client::fsck`].
#[derive(Debug, Clone, Default)]
pub struct FsckReport {
    pub findings: Vec<FsckFinding>,
    pub shards_checked: u32,
    pub rows: u64,
    pub directories: u64,
    pub files: u64,
    /// Number of directories that are reachable from the root.
    pub directories_reached: u64,
    /// Number of living entries in the reachable directories.
    pub entries: u64,
    /// Number of directories that have an owner but no edge (directory entry) pointing to them, or that are
    /// their own ancestors. Only the top directory of a lost tree counts.
    pub orphans: u64,
}

#[derive(Debug, Clone)]
pub struct FsckFinding {
    /// The invariant that is broken ("SH-3"), or what is wrong with the tree ("orphan", "loop", "two names",
    /// "wrong owner", "not listed", "stuck lock"), or "recovered" if shards still wait for an admin's fsck.
    pub invariant: String,
    /// The location of the problem, such as "shard 7" or "/a/b".
    pub place: String,
    pub message: String,
}

/// The progress of [`crate::Client::fsck`].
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
