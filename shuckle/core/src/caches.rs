//! The caches that hosts serve to their peers. The registry knows them only from heartbeats, and a caller
//! sees only the caches of its own login (CA-4).

use std::collections::BTreeMap;

use eggs_machine::Table;
use eggs_proto::access::{Caller, Role};
use eggs_proto::{RegistryError, ServiceError, Time, names, pb};
use pb::registry_reply::Result as Reply;

use crate::health::{Health, Step};
use crate::machine::{RequestAbort, founding};
use crate::{schema, validate};

/// Maximum number of caches across all logins. `OF_GROUP_MAX` is the limit for one login.
const CACHES_MAX: usize = 16_384;
const OF_GROUP_MAX: usize = 4096;
/// The cache-sharing group of all callers in an open cluster. It must differ from the group that operators
/// have once the cluster is closed.
const OPEN: u64 = u64::MAX;
/// The cache-sharing group of callers that have the cluster secret or run the cluster's daemons. User numbers
/// start at 1.
const OPERATORS: u64 = 0;

/// The caches by group and address, each with the time of its last heartbeat.
#[derive(Debug, Default)]
pub(crate) struct Caches(BTreeMap<(u64, String), (pb::PeerCache, Time)>);

/// Overwrites the user named in the request with the caller's authenticated identity.
pub(crate) fn bind(op: &mut pb::ListCaches, caller: &Caller) {
    op.user = match caller {
        // A caller that is neither a user nor an operator fails the later user lookup, and is refused.
        Caller::Known { name, role, .. }
            if *role < Role::Admin || *role == Role::Admin && names::user_name(name) =>
        {
            name.to_string()
        }
        _ => String::new(),
    };
}

/// Derives the secret with which the caches of a group authenticate each other. The result reveals nothing
/// about the cluster secret.
pub fn group_secret(cluster_secret: &[u8], group: u64) -> [u8; 32] {
    blake3::derive_key("EggsFS 2026-12-28 secret of peers", &[cluster_secret, &group.to_le_bytes()].concat())
}

impl Health {
    pub(crate) fn list_caches(
        &mut self,
        view: &dyn Table,
        op: &pb::ListCaches,
        now: Time,
    ) -> Result<Step, RequestAbort> {
        let group = match &op.user[..] {
            "" if schema::meta(view)?.ok_or_else(founding)?.closed => OPERATORS,
            "" => OPEN,
            user => {
                schema::user(view, user)?
                    .ok_or_else(|| RegistryError::NotFound.with(format_args!("the user {user}")))?
                    .number
            }
        };
        let caches = &mut self.caches.0;
        caches.retain(|_, (_, seen)| Health::fresh(*seen, now));
        if let Some(cache) = &op.register {
            validate::host(&cache.host)?;
            validate::address(&cache.address)?;
            let key = (group, cache.address.clone());
            caches.remove(&key);
            if caches.len() >= CACHES_MAX
                || caches.keys().filter(|(of, _)| *of == group).count() >= OF_GROUP_MAX
            {
                return Err(RegistryError::Malformed.with("the list of caches is full").into());
            }
            if !op.has_ended {
                caches.insert(key, (cache.clone(), now));
            }
        }
        let listed = caches.iter().filter(|((of, _), _)| op.all || *of == group);
        let caches = listed.map(|(_, (cache, _))| cache.clone()).collect();
        Ok(Step::Answer(Reply::Caches(pb::Caches { caches, group, ..Default::default() })))
    }
}
