//! Raises the number of replicas that every group should have, as after a restore. The planner then fills the
//! groups (RG-15).

use std::collections::BTreeSet;

use eggs_machine::{Table, Tx};
use eggs_proto::limits::{LEVEL_0_4_0, REPLICAS};
use eggs_proto::text::count;
use eggs_proto::{Message, RegistryError, ServiceError, Time, pb};
use pb::StoreKind::{StoreCrossdir, StoreShard, StoreShuckle};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Health, Step, log};
use crate::machine::{RequestAbort, conflict, founding};
use crate::{level, schema};

impl Health {
    /// Checks a request to raise the number of replicas. Refuses more replicas than there are hosts, because
    /// a group with two voters stops when either one does.
    pub(crate) fn raise_replicas(
        &self,
        view: &dyn Table,
        op: pb::RaiseReplicas,
        now: Time,
    ) -> Result<Step, RequestAbort> {
        let is_raised = op.replicas > checked(view, op)?.replicas;
        let mut stores = schema::stores(view)?;
        stores.retain(|(id, row)| self.alive(*id, now) && !row.draining);
        for kind in [StoreShuckle, StoreCrossdir, StoreShard] {
            let of_kind = stores.iter().filter(|(_, row)| row.kind() == kind);
            let hosts = of_kind.map(|(_, row)| &row.host).collect::<BTreeSet<_>>().len() as u64;
            if is_raised && hosts < op.replicas.into() {
                let message = format!(
                    "{} replicas need as many hosts, and the {} service runs on {}: add hosts with `eggsctl host invite`",
                    op.replicas,
                    schema::kind_name(kind),
                    count(hosts, "host", "hosts")
                );
                return Err(pb::Error { message, ..RegistryError::TooFewReplicas.bare() }.into());
            }
        }
        Ok(log(Command::RaiseReplicas(op)))
    }
}

/// Validates the request, and returns the row that it changes.
fn checked(view: &dyn Table, op: pb::RaiseReplicas) -> Result<pb::RegistryMetaRow, RequestAbort> {
    level::reached(view, LEVEL_0_4_0, "raising the number of replicas is")?;
    if !REPLICAS.contains(&op.replicas) {
        let what = format_args!("{} replicas: there can be 1, 3 or 5", op.replicas);
        return Err(RegistryError::Malformed.with(what).into());
    }
    let meta = schema::meta(view)?.ok_or_else(founding)?;
    if op.replicas < meta.replicas {
        let why = format!("the cluster has {} replicas, and their number cannot be lowered", meta.replicas);
        return Err(conflict(why).into());
    }
    Ok(meta)
}

pub(crate) fn raise(tx: &mut Tx<'_>, op: pb::RaiseReplicas) -> Result<Reply, RequestAbort> {
    let mut meta = checked(tx, op)?;
    // An admin who asks for more replicas wants to survive the loss of a host.
    if op.replicas > meta.replicas {
        meta.targets.iter_mut().for_each(|target| target.ignores_domains = false);
    }
    let row = pb::RegistryMetaRow { replicas: op.replicas, replicas_at_first: at_first(&meta), ..meta };
    tx.put(schema::META, row.encode_to_vec())?;
    Ok(Reply::Registered(pb::Registered::default()))
}

/// Returns the number of replicas that the cluster was created with. The settings of its first host still
/// contain that number.
pub(crate) fn at_first(meta: &pb::RegistryMetaRow) -> u32 {
    if meta.replicas_at_first == 0 { meta.replicas } else { meta.replicas_at_first }
}
