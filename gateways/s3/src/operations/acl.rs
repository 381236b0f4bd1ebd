//! The ACL of a bucket or object is computed from the grants to `anonymous`. A request to set an ACL never
//! changes who has access.

use eggs_s3_core::bucket_policy::PublicAccess;
use s3s::dto::*;
use s3s::{S3Error, S3Result, s3_error};

use super::OperationContext;
use crate::public::{self, PublicGrants};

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

fn grants(call: &OperationContext, is_read: bool, is_written: bool) -> Vec<Grant> {
    let mut grants = Vec::new();
    grants.extend(is_read.then(|| to_everybody(Permission::READ)));
    grants.extend(is_written.then(|| to_everybody(Permission::WRITE)));
    grants.push(to_owner(&call.caller.key.key.user));
    grants
}

pub async fn get(call: &mut OperationContext, input: GetBucketAclInput) -> S3Result<GetBucketAclOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let directory = bucket.reach(&[], false).await?.inode;
    let public = public::of(&call.key.callers, &bucket.caller, directory).await?;
    // In a bucket's ACL, `READ` is the right to list.
    let grants = grants(call, public >= Some(PublicAccess::List), public == Some(PublicAccess::Write));
    Ok(GetBucketAclOutput { grants: Some(grants), owner: call.owner() })
}

pub async fn put(call: &mut OperationContext, input: PutBucketAclInput) -> S3Result<PutBucketAclOutput> {
    let directory = call.bucket(&input.bucket).await?.reach(&[], false).await?.inode;
    let acl = Acl::asked(call, input.acl.as_ref().map(BucketCannedACL::as_str), input.access_control_policy)?;
    let callers = &call.key.callers;
    match acl {
        Acl::Private if !PublicGrants::around(callers, &call.caller, directory).await?.is_private() => {
            Err(s3_error!(
                NotImplemented,
                "an ACL cannot revoke public access: delete the bucket's policy, or use `eggsctl revoke anonymous DIR`"
            ))
        }
        Acl::PublicRead if public::of(callers, &call.caller, directory).await?.is_none() => {
            Err(public::not_public())
        }
        Acl::Private | Acl::PublicRead => Ok(PutBucketAclOutput {}),
        Acl::Other => Err(cannot_grant()),
    }
}

/// Returns whether unsigned requests may read an object.
async fn is_public(call: &mut OperationContext, bucket: &str, key: &str, id: Option<&str>) -> S3Result<bool> {
    let bucket = call.bucket(bucket).await?;
    let found = call.object(&bucket, key, id, false).await?;
    // The grants of `anonymous` do not cover snapshots and old versions (S3-8).
    if bucket.is_past() || (found.version.is_some() && found.current.is_none()) {
        return Ok(false);
    }
    Ok(public::of(&call.key.callers, &bucket.caller, found.directory.inode()).await?.is_some())
}

pub async fn of_object(
    call: &mut OperationContext,
    input: GetObjectAclInput,
) -> S3Result<GetObjectAclOutput> {
    let is_public = is_public(call, &input.bucket, &input.key, input.version_id.as_deref()).await?;
    Ok(GetObjectAclOutput {
        grants: Some(grants(call, is_public, false)),
        owner: call.owner(),
        ..Default::default()
    })
}

/// Accepts the ACLs that an upload accepts. As in MinIO, `private` does not override a bucket's policy.
pub async fn put_on_object(
    call: &mut OperationContext,
    input: PutObjectAclInput,
) -> S3Result<PutObjectAclOutput> {
    let is_public = is_public(call, &input.bucket, &input.key, input.version_id.as_deref()).await?;
    let name = input.acl.as_ref().map(ObjectCannedACL::as_str);
    let name = name.map(|name| if name == "bucket-owner-full-control" { "private" } else { name });
    match Acl::asked(call, name, input.access_control_policy)? {
        Acl::PublicRead if !is_public => Err(public::not_public()),
        Acl::Private | Acl::PublicRead => Ok(PutObjectAclOutput::default()),
        Acl::Other => Err(cannot_grant()),
    }
}

fn cannot_grant() -> S3Error {
    s3_error!(NotImplemented, "an ACL cannot grant permissions: use `eggsctl grant USER DIR ROLE`")
}

impl Acl {
    fn asked(
        call: &OperationContext,
        name: Option<&str>,
        body: Option<AccessControlPolicy>,
    ) -> S3Result<Acl> {
        match (name, body) {
            (Some(name), None) => Acl::named(name),
            (None, Some(listed)) => {
                Ok(Acl::listed(&listed.grants.unwrap_or_default(), &call.caller.key.key.user))
            }
            _ => Err(s3_error!(InvalidRequest, "an ACL must be given either in x-amz-acl or in the body")),
        }
    }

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
