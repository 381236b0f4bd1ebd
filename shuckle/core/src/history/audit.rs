//! The audit log: who has changed the cluster. An entry is part of the command that makes the change, so both are stored or neither is
//! (RG-34).

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::{LEVEL_HISTORY, MOUNT_TEXT_BYTES_MAX};
use eggs_proto::names::mount_text;
use eggs_proto::{BlockServiceId, RegistryError, ServiceError, Time, address, flags, pb};
use pb::registry_command::Command;

use super::ring::Ring;
use crate::health::{Step, log};
use crate::machine::Stop;
use crate::{level, schema, validate};

const ENTRIES: Ring = Ring { tag: schema::AUDIT, rows_max: 10_000 };
const OPERATION_BYTES_MAX: usize = 32;
/// Disks that an entry names; more are counted.
const NAMED_MAX: usize = 4;

/// The command with its entry, if the cluster keeps an audit log. Disks and snapshots get the names that people know them by.
///
/// # Errors
/// If the table fails.
pub fn audited<T: Table + ?Sized>(
    view: &T,
    command: pb::RegistryCommand,
    entry: Option<pb::AuditEntry>,
) -> Result<pb::RegistryCommand, TableError> {
    let Some(entry) = entry else { return Ok(command) };
    if !super::is_stored(view)? {
        return Ok(command);
    }
    let object = match &command.command {
        Some(Command::SetFlags(op)) => {
            let changes = [("set", op.set), ("cleared", op.clear)].into_iter().filter(|(_, bits)| *bits != 0);
            let changes = changes.map(|(what, bits)| format!("{what} {}", flags::names(bits).join(" ")));
            format!("{} on {}", changes.collect::<Vec<_>>().join(", "), disks(view, &op.block_services)?)
        }
        Some(Command::ForgetBlockServices(op)) => disks(view, &op.block_services)?,
        Some(Command::DeletePin(op)) if !op.breaks_lock => match schema::pin(view, op.directory, &op.name)? {
            Some(pin) if !pin.path.is_empty() => format!("snapshot {} of {}", pin.name, pin.path),
            _ => entry.object,
        },
        Some(Command::RemoveAccessKey(op)) => match schema::access_key(view, &op.id)? {
            Some(key) => format!("{} of {}", key.id, key.user),
            None => entry.object,
        },
        _ => entry.object,
    };
    let (user, object) = (mount_text(entry.user.as_bytes()), mount_text(object.as_bytes()));
    Ok(pb::RegistryCommand { audit: Some(pb::AuditEntry { user, object, ..entry }), ..command })
}

fn disks<T: Table + ?Sized>(view: &T, ids: &[u64]) -> Result<String, TableError> {
    let mut names = Vec::new();
    for id in ids.iter().take(NAMED_MAX).copied().map(BlockServiceId) {
        let row = schema::block_service(view, id)?.unwrap_or_default();
        let host = if row.host.is_empty() { address::host(&row.address) } else { &row.host };
        names.push(format!("disk {host}:{} ({id})", row.path));
    }
    names.extend((ids.len() > NAMED_MAX).then(|| format!("{} more", ids.len() - NAMED_MAX)));
    Ok(names.join(", "))
}

/// Checks a client's own entry.
pub(crate) fn note<T: Table + ?Sized>(view: &T, op: &pb::NoteChange) -> Result<Step, Stop> {
    level::reached(view, LEVEL_HISTORY, "the audit log is")?;
    let is_word = op.operation.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    if !is_word || !(1..=OPERATION_BYTES_MAX).contains(&op.operation.len()) {
        let what = format_args!("an operation has 1 to {OPERATION_BYTES_MAX} lower-case letters or `_`");
        return Err(RegistryError::Malformed.with(what).into());
    }
    validate::text("object", &op.object, MOUNT_TEXT_BYTES_MAX)?;
    Ok(log(Command::NoteChange(op.clone())))
}

/// Stores the entry of a command that has succeeded.
pub(crate) fn store<T: Table + ?Sized>(
    tx: &mut Tx<'_, T>,
    time: Time,
    entry: pb::AuditEntry,
) -> Result<(), TableError> {
    ENTRIES.push(tx, |id| pb::AuditEntry { id, at: time.0, ..entry })
}

pub(crate) fn list<T: Table + ?Sized>(view: &T, op: pb::ListAudit) -> Result<pb::AuditEntries, TableError> {
    let (entries, next) = ENTRIES.page(view, op.before, op.limit)?;
    Ok(pb::AuditEntries { entries, next })
}
