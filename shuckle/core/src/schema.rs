//! The registry's rows.
//!
//! | key | value |
//! |---|---|
//! | `M` | [`pb::RegistryMetaRow`] |
//! | `C` | [`pb::BackupSettings`] |
//! | `P` directory (u64, big endian) name | [`pb::Pin`]: a snapshot |
//! | `B` block service id (u64, big endian) | [`pb::BlockServiceRow`] |
//! | `X` block service id, block id (both u64, big endian) | [`pb::DamageRow`] |
//! | `G` group (u16, big endian) | [`pb::GroupRow`]: its current and wanted replicas |
//! | `E` export id (u64, big endian) | [`pb::Export`] |
//! | `J` job id (u64, big endian) | [`pb::Job`] |
//! | `S` store id (u64, big endian) | [`pb::StoreRow`] |
//! | `U` name | [`pb::UserRow`] |
//! | `W` name | [`pb::UserGroup`], without its members |
//! | `R` number of an area (u64, big endian) | [`pb::Area`] |
//! | `K` id | [`pb::AccessKey`] |
//! | `L` id (u64, big endian) | [`pb::ShareLink`] |
//! | `O` id (u64, big endian) | [`pb::Handover`] |
//! | `I` BLAKE3 of a number | [`pb::InvitationRow`] |
//! | `H` start of an hour (u64, big endian) | [`pb::Sample`] |
//! | `V` complement of an id (u64, big endian) | [`pb::ClusterEvent`] |
//! | `T` disk (u64, big endian) kind 0x00 host | [`pb::ClusterEvent`]: the begin event of an ongoing problem |
//! | `A` complement of an id (u64, big endian) | [`pb::AuditEntry`] |
//! | `D` complement of a number (u64, big endian) | [`pb::AuditEntry`] of a user who is not a cluster admin |

use std::ops::RangeInclusive;

use bytes::Bytes;
use eggs_machine::table::{prefix_end, scan};
use eggs_machine::{Table, TableError};
use eggs_proto::limits::SHARDS;
use eggs_proto::{BlockServiceId, GroupId, Message, StoreId, pb};
use pb::StoreKind;

/// Defines the first byte of each kind of key together with its [`RowKind`]. This forces the backup code to
/// handle every kind.
macro_rules! row_kinds {
    ($($kind:ident: $tag:ident = $byte:literal,)*) => {
        $(pub(crate) const $tag: &[u8] = &[$byte];)*

        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum RowKind {
            $($kind,)*
        }

        impl RowKind {
            pub(crate) fn of(key: &[u8]) -> Result<RowKind, TableError> {
                match key.first().copied() {
                    $(Some($byte) => Ok(RowKind::$kind),)*
                    _ => Err(TableError("the registry has a row of an unknown kind".to_owned())),
                }
            }

            pub(crate) fn tag(self) -> &'static [u8] {
                match self {
                    $(RowKind::$kind => $tag,)*
                }
            }
        }
    };
}

row_kinds! {
    Audit: AUDIT = b'A',
    BlockService: BLOCK_SERVICES = b'B',
    Backups: BACKUPS = b'C',
    AuditOfGrants: AUDIT_OF_GRANTS = b'D',
    Export: EXPORTS = b'E',
    AuditOfLinks: AUDIT_OF_LINKS = b'F',
    Group: GROUPS = b'G',
    Sample: SAMPLES = b'H',
    Invitation: INVITATIONS = b'I',
    Job: JOBS = b'J',
    AccessKey: ACCESS_KEYS = b'K',
    ShareLink: SHARE_LINKS = b'L',
    Meta: META = b'M',
    Handover: HANDOVERS = b'O',
    Pin: PINS = b'P',
    Area: AREAS = b'R',
    Store: STORES = b'S',
    Problem: PROBLEMS = b'T',
    User: USERS = b'U',
    Event: EVENTS = b'V',
    UserGroup: USER_GROUPS = b'W',
    Damage: DAMAGE = b'X',
}

/// Returns the kind of store that holds replicas of the group, or `None` if there is no such group.
pub fn kind_of(group: GroupId) -> Option<StoreKind> {
    match group {
        GroupId::CROSSDIR => Some(StoreKind::StoreCrossdir),
        GroupId::SHUCKLE => Some(StoreKind::StoreShuckle),
        GroupId(shard) if shard < SHARDS => Some(StoreKind::StoreShard),
        GroupId(_) => None,
    }
}

/// Returns the groups whose replicas are on stores of this kind.
pub fn groups_of(kind: StoreKind) -> impl DoubleEndedIterator<Item = GroupId> + Clone {
    let range: RangeInclusive<u16> = match kind {
        StoreKind::StoreShard => 0..=SHARDS - 1,
        StoreKind::StoreCrossdir => GroupId::CROSSDIR.0..=GroupId::CROSSDIR.0,
        StoreKind::StoreShuckle => GroupId::SHUCKLE.0..=GroupId::SHUCKLE.0,
        // An empty range, because this kind has no groups.
        StoreKind::StoreUnspecified => RangeInclusive::new(1, 0),
    };
    range.map(GroupId)
}

/// The name of a kind of store.
pub fn kind_name(kind: StoreKind) -> &'static str {
    match kind {
        StoreKind::StoreShard => "shard",
        StoreKind::StoreCrossdir => "crossdir",
        StoreKind::StoreShuckle => "shuckle",
        StoreKind::StoreUnspecified => "unknown",
    }
}

pub(crate) fn block_service_key(id: BlockServiceId) -> Vec<u8> {
    [BLOCK_SERVICES, &id.0.to_be_bytes()].concat()
}

pub(crate) fn group_key(group: GroupId) -> Vec<u8> {
    [GROUPS, &group.0.to_be_bytes()].concat()
}

pub(crate) fn store_key(store: StoreId) -> Vec<u8> {
    [STORES, &store.0.to_be_bytes()].concat()
}

pub(crate) fn job_key(id: u64) -> Vec<u8> {
    [JOBS, &id.to_be_bytes()].concat()
}

pub(crate) fn export_key(id: u64) -> Vec<u8> {
    [EXPORTS, &id.to_be_bytes()].concat()
}

pub(crate) fn handover_key(id: u64) -> Vec<u8> {
    [HANDOVERS, &id.to_be_bytes()].concat()
}

pub(crate) fn pin_key(directory: u64, name: &str) -> Vec<u8> {
    [PINS, &directory.to_be_bytes(), name.as_bytes()].concat()
}

pub(crate) fn user_key(name: &str) -> Vec<u8> {
    [USERS, name.as_bytes()].concat()
}

pub(crate) fn user_group_key(name: &str) -> Vec<u8> {
    [USER_GROUPS, name.as_bytes()].concat()
}

pub(crate) fn area_key(number: u64) -> Vec<u8> {
    [AREAS, &number.to_be_bytes()].concat()
}

pub(crate) fn access_key_key(id: &str) -> Vec<u8> {
    [ACCESS_KEYS, id.as_bytes()].concat()
}

pub(crate) fn share_link_key(id: u64) -> Vec<u8> {
    [SHARE_LINKS, &id.to_be_bytes()].concat()
}

pub(crate) fn invitation_key(number_hash: &[u8]) -> Vec<u8> {
    [INVITATIONS, number_hash].concat()
}

pub(crate) fn sample_key(start: u64) -> Vec<u8> {
    [SAMPLES, &start.to_be_bytes()].concat()
}

pub(crate) fn problem_key(event: &pb::ClusterEvent) -> Vec<u8> {
    [PROBLEMS, &event.disk.to_be_bytes(), event.kind.as_bytes(), b"\0", event.host.as_bytes()].concat()
}

pub(crate) fn meta(table: &dyn Table) -> Result<Option<pb::RegistryMetaRow>, TableError> {
    get(table, META, "meta row")
}

pub(crate) fn backup_settings(table: &dyn Table) -> Result<pb::BackupSettings, TableError> {
    Ok(get(table, BACKUPS, "row of backups")?.unwrap_or_default())
}

pub(crate) fn block_service(
    table: &dyn Table,
    id: BlockServiceId,
) -> Result<Option<pb::BlockServiceRow>, TableError> {
    get(table, &block_service_key(id), "block service row")
}

pub(crate) fn group(table: &dyn Table, group: GroupId) -> Result<Option<pb::GroupRow>, TableError> {
    get(table, &group_key(group), "group row")
}

pub(crate) fn store(table: &dyn Table, store: StoreId) -> Result<Option<pb::StoreRow>, TableError> {
    get(table, &store_key(store), "store row")
}

/// Returns all block services, sorted by id.
pub(crate) fn block_services(
    table: &dyn Table,
) -> Result<Vec<(BlockServiceId, pb::BlockServiceRow)>, TableError> {
    let id = |key| BlockServiceId(u64::from_be_bytes(key));
    all(table, BLOCK_SERVICES, id, "block service row")
}

pub(crate) fn count_block_services(table: &dyn Table) -> Result<usize, TableError> {
    count(table, BLOCK_SERVICES)
}

/// Returns all groups, sorted by id.
pub(crate) fn groups(table: &dyn Table) -> Result<Vec<(GroupId, pb::GroupRow)>, TableError> {
    let id = |key| GroupId(u16::from_be_bytes(key));
    all(table, GROUPS, id, "group row")
}

pub(crate) fn job(table: &dyn Table, id: u64) -> Result<Option<pb::Job>, TableError> {
    get(table, &job_key(id), "job row")
}

/// Returns all jobs, sorted by id, which is oldest first.
pub(crate) fn jobs(table: &dyn Table) -> Result<Vec<pb::Job>, TableError> {
    let rows = all(table, JOBS, u64::from_be_bytes, "job row")?;
    Ok(rows.into_iter().map(|(_, job)| job).collect())
}

/// Returns all exports, oldest first.
pub(crate) fn exports(table: &dyn Table) -> Result<Vec<pb::Export>, TableError> {
    let rows = all(table, EXPORTS, u64::from_be_bytes, "export row")?;
    Ok(rows.into_iter().map(|(_, export)| export).collect())
}

/// Returns all handovers, oldest first.
pub(crate) fn handovers(table: &dyn Table) -> Result<Vec<pb::Handover>, TableError> {
    values(table, HANDOVERS, "handover row")
}

pub(crate) fn pin(table: &dyn Table, directory: u64, name: &str) -> Result<Option<pb::Pin>, TableError> {
    get(table, &pin_key(directory, name), "snapshot row")
}

/// Returns all snapshots, sorted by directory and name.
pub(crate) fn pins(table: &dyn Table) -> Result<Vec<pb::Pin>, TableError> {
    values(table, PINS, "snapshot row")
}

pub(crate) fn sample(table: &dyn Table, start: u64) -> Result<Option<pb::Sample>, TableError> {
    get(table, &sample_key(start), "sample row")
}

/// Returns all samples, oldest first.
pub(crate) fn samples(table: &dyn Table) -> Result<Vec<pb::Sample>, TableError> {
    values(table, SAMPLES, "sample row")
}

pub(crate) fn problems(table: &dyn Table) -> Result<Vec<pb::ClusterEvent>, TableError> {
    values(table, PROBLEMS, "problem row")
}

/// Returns all stores, sorted by id.
pub(crate) fn stores(table: &dyn Table) -> Result<Vec<(StoreId, pb::StoreRow)>, TableError> {
    let id = |key| StoreId(u64::from_be_bytes(key));
    all(table, STORES, id, "store row")
}

pub(crate) fn user(table: &dyn Table, name: &str) -> Result<Option<pb::UserRow>, TableError> {
    get(table, &user_key(name), "user row")
}

pub(crate) fn count_users(table: &dyn Table) -> Result<usize, TableError> {
    count(table, USERS)
}

/// Returns all users, sorted by name.
pub(crate) fn users(table: &dyn Table) -> Result<Vec<(String, pb::UserRow)>, TableError> {
    let mut users = Vec::new();
    scan(table, USERS, &prefix_end(USERS), |key, value| {
        let name = key.get(1..).and_then(|name| std::str::from_utf8(name).ok());
        let name = name.ok_or_else(|| TableError("the name of a user is not text".to_owned()))?;
        users.push((name.to_owned(), decode(value, "user row")?));
        Ok(true)
    })?;
    Ok(users)
}

pub(crate) fn user_group(table: &dyn Table, name: &str) -> Result<Option<pb::UserGroup>, TableError> {
    get(table, &user_group_key(name), "row of a group of users")
}

/// Returns all user groups, sorted by name.
pub(crate) fn user_groups(table: &dyn Table) -> Result<Vec<pb::UserGroup>, TableError> {
    values(table, USER_GROUPS, "row of a group of users")
}

pub(crate) fn area(table: &dyn Table, number: u64) -> Result<Option<pb::Area>, TableError> {
    get(table, &area_key(number), "area row")
}

/// Returns all access areas, sorted by number.
pub(crate) fn areas(table: &dyn Table) -> Result<Vec<pb::Area>, TableError> {
    values(table, AREAS, "area row")
}

pub(crate) fn access_key(table: &dyn Table, id: &str) -> Result<Option<pb::AccessKey>, TableError> {
    get(table, &access_key_key(id), "access key row")
}

/// Returns all access keys, sorted by id.
pub(crate) fn access_keys(table: &dyn Table) -> Result<Vec<pb::AccessKey>, TableError> {
    values(table, ACCESS_KEYS, "access key row")
}

pub(crate) fn count_access_keys(table: &dyn Table) -> Result<usize, TableError> {
    count(table, ACCESS_KEYS)
}

pub(crate) fn share_link(table: &dyn Table, id: u64) -> Result<Option<pb::ShareLink>, TableError> {
    get(table, &share_link_key(id), "share link row")
}

pub(crate) fn share_links(table: &dyn Table) -> Result<Vec<pb::ShareLink>, TableError> {
    values(table, SHARE_LINKS, "share link row")
}

pub(crate) fn invitation(
    table: &dyn Table,
    number_hash: &[u8],
) -> Result<Option<pb::InvitationRow>, TableError> {
    get(table, &invitation_key(number_hash), "invitation row")
}

/// Returns all invitations, sorted by the hash of their number.
pub(crate) fn invitations(table: &dyn Table) -> Result<Vec<([u8; 32], pb::InvitationRow)>, TableError> {
    all(table, INVITATIONS, |number_hash| number_hash, "invitation row")
}

fn count(table: &dyn Table, tag: &[u8]) -> Result<usize, TableError> {
    let mut count = 0;
    scan(table, tag, &prefix_end(tag), |_, _| {
        count += 1;
        Ok(true)
    })?;
    Ok(count)
}

fn values<R: Message>(table: &dyn Table, tag: &[u8], what: &str) -> Result<Vec<R>, TableError> {
    let mut values = Vec::new();
    scan(table, tag, &prefix_end(tag), |_, value| {
        values.push(decode(value, what)?);
        Ok(true)
    })?;
    Ok(values)
}

fn all<I, R: Message, const N: usize>(
    table: &dyn Table,
    tag: &[u8],
    id: impl Fn([u8; N]) -> I,
    what: &str,
) -> Result<Vec<(I, R)>, TableError> {
    let mut all = Vec::new();
    scan(table, tag, &prefix_end(tag), |key, value| {
        let id = key.get(1..).and_then(|key| key.try_into().ok()).map(&id);
        let id = id.ok_or_else(|| TableError(format!("the key of a {what} is not {} bytes", N + 1)))?;
        all.push((id, decode(value, what)?));
        Ok(true)
    })?;
    Ok(all)
}

fn get<R: Message>(table: &dyn Table, key: &[u8], what: &str) -> Result<Option<R>, TableError> {
    table.get(key)?.map(|bytes| decode(&bytes, what)).transpose()
}

pub(crate) fn decode<R: Message>(bytes: &Bytes, what: &str) -> Result<R, TableError> {
    R::decode(bytes.clone()).map_err(|error| TableError(format!("{what}: {error}")))
}
