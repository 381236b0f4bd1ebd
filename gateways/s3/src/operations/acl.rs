//! The ACL of a bucket is computed from the grants to `anonymous`. A request to set the ACL succeeds only if
//! it matches the existing one.

use s3s::dto::*;
use s3s::{S3Result, s3_error};

use super::OperationContext;
use crate::public::{self, Public};

const ALL_USERS_URI: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
/// The canned ACLs of S3 other than `private` and `public-read`.
const OTHER_CANNED: [&str; 6] = [
    "authenticated-read",
    "aws-exec-read",
    "bucket-owner-full-control",
    "bucket-owner-read",
    "log-delivery-write",
    "public-read-write",
];

enum Acl {
    Private,
    PublicRead,
    Other,
}

fn to_everybody(permission: &'static str) -> Grant {
    let grantee = Grantee {
        type_: Type::from_static(Type::GROUP),
        uri: Some(ALL_USERS_URI.to_owned()),
        display_name: None,
        email_address: None,
        id: None,
    };
    Grant { grantee: Some(grantee), permission: Some(Permission::from_static(permission)) }
}

fn to_owner(user: &str) -> Grant {
    let grantee = Grantee {
        type_: Type::from_static(Type::CANONICAL_USER),
        id: Some(user.to_owned()),
        display_name: Some(user.to_owned()),
        email_address: None,
        uri: None,
    };
    Grant { grantee: Some(grantee), permission: Some(Permission::from_static(Permission::FULL_CONTROL)) }
}

pub async fn get(call: &mut OperationContext, input: GetBucketAclInput) -> S3Result<GetBucketAclOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let directory = bucket.reach(&[], false).await?.inode;
    let public = public::of(&call.key.callers, &bucket.caller, directory).await?;
    let mut grants = Vec::new();
    grants.extend((public >= Public::Reads).then(|| to_everybody(Permission::READ)));
    grants.extend((public == Public::Writes).then(|| to_everybody(Permission::WRITE)));
    grants.push(to_owner(&call.caller.key.key.user));
    Ok(GetBucketAclOutput { grants: Some(grants), owner: call.owner() })
}

pub async fn put(call: &mut OperationContext, input: PutBucketAclInput) -> S3Result<PutBucketAclOutput> {
    let directory = call.bucket(&input.bucket).await?.reach(&[], false).await?.inode;
    let acl = match (input.acl, input.access_control_policy) {
        (Some(name), None) => Acl::named(name.as_str())?,
        (None, Some(listed)) => Acl::listed(&listed.grants.unwrap_or_default(), &call.caller.key.key.user),
        _ => {
            return Err(s3_error!(InvalidRequest, "an ACL must be given either in x-amz-acl or in the body"));
        }
    };
    let callers = &call.key.callers;
    match acl {
        Acl::Private if !public::is_private(callers, &call.caller, directory).await? => Err(s3_error!(
            NotImplemented,
            "an ACL cannot revoke public access: use `eggsctl revoke anonymous DIR`"
        )),
        Acl::PublicRead if public::of(callers, &call.caller, directory).await? == Public::Nothing => {
            Err(public::not_public())
        }
        Acl::Private | Acl::PublicRead => Ok(PutBucketAclOutput {}),
        Acl::Other => Err(s3_error!(
            NotImplemented,
            "an ACL cannot grant permissions: use `eggsctl grant USER DIR ROLE`"
        )),
    }
}

impl Acl {
    fn named(name: &str) -> S3Result<Acl> {
        match name {
            "private" => Ok(Acl::Private),
            "public-read" => Ok(Acl::PublicRead),
            _ if OTHER_CANNED.contains(&name) => Ok(Acl::Other),
            _ => Err(s3_error!(InvalidArgument, "S3 has no ACL with this name")),
        }
    }

    fn listed(grants: &[Grant], owner: &str) -> Acl {
        let is_owners =
            |grant: &Grant| grant.grantee.as_ref().is_some_and(|to| to.id.as_deref() == Some(owner));
        let others = grants.iter().filter(|grant| !is_owners(grant)).collect::<Vec<_>>();
        match others[..] {
            [] => Acl::Private,
            [only] if *only == to_everybody(Permission::READ) => Acl::PublicRead,
            _ => Acl::Other,
        }
    }
}
