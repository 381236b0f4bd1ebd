//! Admission checks for registry requests, which do not depend on the registry's state.

use bytes::Bytes;
use eggs_proto::access::{Caller, Needs};
pub use eggs_proto::errors::NO_CLUSTER;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::pass::role_name;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{ClusterId, RegistryError, ServiceError, Time, pb};

use crate::sessions::WriteId;

/// A request that passed admission.
#[derive(Debug)]
pub struct Admitted {
    pub op: Op,
    /// Whether the request's header contains the cluster secret.
    pub has_secret: bool,
    /// Whether the request was admitted only through [`Op::is_open_to`], in which case
    /// [`limited`](crate::limited) must filter the reply.
    pub is_limited: bool,
    pub write: WriteId,
}

/// Checks a request from `caller` (RG-8, RG-17). `cluster` is this host's cluster, once it is known.
/// `observe` is called with the caller's time. If that time is implausibly far ahead, the request proceeds
/// without it, because the registry protects no instants.
///
/// # Errors
/// The error to reply with if the request is refused.
pub fn admit(
    request: pb::RegistryRequest,
    cluster: Option<ClusterId>,
    observe: impl FnOnce(Time),
    caller: &Caller,
    is_secret: impl FnOnce(&Bytes) -> bool,
) -> Result<Admitted, pb::Error> {
    let header = request.header.ok_or_else(|| RegistryError::Malformed.with("no header"))?;
    let mut op = request.op.ok_or_else(pb::Error::unknown_operation)?;
    if header.version != PROTOCOL_VERSION {
        let versions = format!("version {}, this registry speaks {PROTOCOL_VERSION}", header.version);
        return Err(RegistryError::UnsupportedVersion.with(versions));
    }
    let cluster = cluster.ok_or_else(pb::Error::no_cluster)?;
    let needs = op.needs();
    // An unauthenticated caller may not know the cluster id yet.
    let is_greeting = needs == Needs::STRANGER && header.cluster_id.is_empty();
    if !is_greeting && header.cluster_id != cluster.0[..] {
        let clusters = match ClusterId::from_bytes(&header.cluster_id) {
            Some(theirs) => format!("cluster {theirs}, this one is {cluster}"),
            None => format!("no cluster, this one is {cluster}"),
        };
        return Err(RegistryError::WrongCluster.with(clusters));
    }
    if header.time != 0 {
        observe(Time(header.time));
    }
    let has_secret = is_secret(&header.secret);
    let is_limited = !caller.may(needs, has_secret);
    if is_limited && !op.is_open_to(caller) {
        return Err(caller.refusal(RegistryError::Unauthorized.bare(), op.purpose(), needs));
    }
    if is_limited {
        crate::delegation::bind(&mut op, caller);
    }
    match &mut op {
        Op::ListCaches(op) => crate::caches::bind(op, caller),
        Op::AddAccessKey(pb::AddAccessKey { key: Some(key) }) => {
            key.is_self_made = caller.is_whole_user() && caller.user() == Some(key.user.as_str());
        }
        Op::AddShareLink(link) => crate::share_links::bind(link, caller, has_secret)?,
        Op::RemoveShareLink(pb::RemoveShareLink { user, .. })
        | Op::ListShareLinks(pb::ListShareLinks { user }) => {
            *user = crate::share_links::managed_by(caller, has_secret)?;
        }
        Op::ChangeHandover(op) => crate::handovers::bind(op, caller, has_secret),
        Op::PutPin(pb::PutPin { pin: Some(pin), .. }) => {
            pin.is_protected = caller.may(Needs::ADMIN, has_secret) && !pin.is_automatic();
            pin.maker = caller.user().unwrap_or_default().to_owned();
        }
        Op::DeletePin(op) => op.is_by_grant = is_limited,
        Op::ListHandovers(op) => op.user = caller.name().to_string(),
        Op::ListGrants(op) if op.own => op.user = caller.user().unwrap_or_default().to_owned(),
        Op::ReportActivity(pb::ReportActivity { activity: Some(activity), .. }) => {
            activity.user = identity(caller).name;
        }
        _ => {}
    }
    Ok(Admitted { write: WriteId::of(&header, &op), op, has_secret, is_limited })
}

/// Builds the reply to `Whoami`.
pub fn identity(caller: &Caller) -> pb::Identity {
    match caller {
        Caller::Anybody => pb::Identity::default(),
        Caller::Known { name, role, .. } => {
            pb::Identity { name: name.to_string(), role: role_name(*role).to_owned() }
        }
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::access::Role;

    use super::*;

    const CLUSTER: ClusterId = ClusterId([1; 16]);

    fn ask_as(cluster_id: &[u8], op: Op, caller: &Caller, secret: &'static [u8]) -> Result<bool, pb::Error> {
        let header = pb::RequestHeader {
            version: PROTOCOL_VERSION,
            cluster_id: cluster_id.to_vec().into(),
            secret: Bytes::from_static(secret),
            ..Default::default()
        };
        let request = pb::RegistryRequest { header: Some(header), op: Some(op) };
        let admitted = admit(request, Some(CLUSTER), |_| {}, caller, |shown| shown == "secret");
        admitted.map(|admitted| admitted.has_secret)
    }

    fn ask(op: Op, caller: &Caller, secret: &'static [u8]) -> Result<bool, pb::Error> {
        ask_as(&CLUSTER.0, op, caller, secret)
    }

    #[test]
    fn refusal_names_the_missing_role() {
        let known = |role| {
            eggs_proto::pass::Pass { name: "ann".into(), role, number: 1, ..Default::default() }.caller()
        };
        let close = || Op::Close(pb::Close {});
        let refusal = ask(close(), &known(Role::Writer), b"").unwrap_err();
        assert_eq!(refusal.code, RegistryError::Unauthorized.code());
        assert_eq!(
            refusal.message,
            "permission denied: changing the cluster needs the role admin, and ann is a writer"
        );
        assert_eq!(ask(close(), &known(Role::Admin), b""), Ok(false));
        assert_eq!(ask(close(), &known(Role::Stranger), b"secret"), Ok(true));
        assert_eq!(ask(close(), &Caller::Anybody, b""), Err(RegistryError::Unauthorized.bare()));
        let keys = || Op::Map(pb::ClusterMap { with_keys: true, known_version: 0, ..Default::default() });
        assert!(ask(keys(), &known(Role::Admin), b"").is_err(), "RG-8");
        assert!(ask(Op::ReadRegistry(pb::ReadRegistry::default()), &known(Role::Admin), b"").is_err());
        for op in [
            Op::ChangeBackups(pb::ChangeBackups::default()),
            Op::RenewUser(pb::RenewUser::default()),
            Op::RaiseReplicas(pb::RaiseReplicas::default()),
        ] {
            assert!(ask(op.clone(), &known(Role::Writer), b"").is_err(), "{op:?}");
            assert_eq!(ask(op, &known(Role::Admin), b""), Ok(false));
        }
    }

    #[test]
    fn registering_and_getting_keys_require_the_cluster_secret() {
        let is_let_in = |op| ask(op, &Caller::Anybody, b"").is_ok();
        assert!(!is_let_in(Op::RegisterStore(pb::RegisterStore::default())));
        assert!(!is_let_in(Op::RegisterBlockServices(pb::RegisterBlockServices::default())));
        assert!(!is_let_in(Op::RegisterJanitor(pb::RegisterJanitor::default())));
        assert!(!is_let_in(Op::ListBadBlocks(pb::ListBadBlocks::default())));
        assert!(!is_let_in(Op::ReadRegistry(pb::ReadRegistry::default())));
        assert!(!is_let_in(Op::ChangeBackups(pb::ChangeBackups::default())));
        assert!(!is_let_in(Op::RenewUser(pb::RenewUser::default())));
        assert!(!is_let_in(Op::RaiseReplicas(pb::RaiseReplicas::default())));
        assert!(!is_let_in(Op::SetReplicas(pb::SetReplicas::default())));
        assert!(!is_let_in(Op::DrainHost(pb::DrainHost::default())));
        assert!(!is_let_in(Op::SetFlags(pb::SetFlags::default())), "RG-17");
        assert!(!is_let_in(Op::ForgetBlockServices(pb::ForgetBlockServices::default())), "RG-17");
        assert!(!is_let_in(Op::PutJob(pb::PutJob::default())), "RG-17");
        assert!(
            !is_let_in(Op::Map(pb::ClusterMap { with_keys: true, known_version: 0, ..Default::default() })),
            "RG-8"
        );
        assert!(is_let_in(Op::Map(pb::ClusterMap {
            with_keys: false,
            known_version: 0,
            ..Default::default()
        })));
        // Users who mount the filesystem do not have the secret.
        assert!(is_let_in(Op::RegisterMount(pb::RegisterMount::default())));
    }

    #[test]
    fn only_unauthenticated_operations_may_omit_the_cluster_id() {
        let stranger = Caller::known("10.0.0.1", Role::Stranger);
        let hello = || Op::Hello(pb::Hello {});
        assert_eq!(ask_as(b"", hello(), &stranger, b""), Ok(false));
        let code = |result: Result<bool, pb::Error>| result.unwrap_err().code;
        assert_eq!(code(ask_as(&[2; 16], hello(), &stranger, b"")), RegistryError::WrongCluster.code());
        let map = Op::Map(pb::ClusterMap::default());
        assert_eq!(code(ask_as(b"", map, &Caller::Anybody, b"")), RegistryError::WrongCluster.code());
    }
}
