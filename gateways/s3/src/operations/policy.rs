//! A bucket's policy is a view of the grants to `anonymous` in that bucket. Setting a policy replaces those
//! grants, with the rights of the caller's own key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use eggs_client::internal::Internal;
use eggs_client::{AttributeChanges, Grant, InodeId, Refusal, UserRole};
use eggs_s3_core::bucket_policy::{self, PublicAccess, PublicPrefixes};
use eggs_s3_core::key;
use s3s::dto::*;
use s3s::{S3Result, s3_error};
use tokio::time::{Instant, sleep};

use super::OperationContext;
use crate::bucket::{Bucket, Prune};
use crate::callers::{ANONYMOUS, VERY_FRESH};
use crate::error::{InS3 as _, if_found};
use crate::public::{self, PublicGrants};

/// How long a request waits for the janitor to apply a new grant to the existing objects. SDKs give up after
/// a minute. In a larger bucket, the remaining objects become public after the response.
const READY_WAIT_MAX: Duration = Duration::from_secs(30);

/// The grants for unsigned requests that affect a bucket.
struct BucketGrants {
    top: InodeId,
    grants: PublicGrants,
    /// The prefixes in the attribute [`bucket_policy::STARRED`].
    starred: BTreeSet<String>,
}

impl BucketGrants {
    async fn of(call: &OperationContext, bucket: &Bucket) -> S3Result<BucketGrants> {
        let reached = bucket.reach(&[], false).await?;
        let top = reached.inode;
        let starred = reached.metadata.map(|found| bucket_policy::starred(&found.xattrs)).unwrap_or_default();
        // The grants of `anonymous` do not cover snapshots (S3-8).
        if bucket.is_past() {
            return Ok(BucketGrants { top, grants: PublicGrants::default(), starred });
        }
        let grants = PublicGrants::around(&call.key.callers, &bucket.caller, top).await?;
        Ok(BucketGrants { top, grants, starred })
    }

    /// Returns the grants as a policy shows them, including one that the bucket inherits.
    async fn prefixes(&self, bucket: &Bucket) -> S3Result<PublicPrefixes> {
        let mut prefixes =
            PublicPrefixes::from_iter(self.grants.inherited.map(|access| (String::new(), access)));
        for grant in &self.grants.inside {
            let Some(mut prefix) = self.prefix_of(bucket, grant).await? else { continue };
            let access = public::access_of(grant);
            if access == PublicAccess::Get && self.starred.contains(&format!("{prefix}*")) {
                prefix.push('*');
            }
            let widest = prefixes.entry(prefix).or_insert(access);
            *widest = access.max(*widest);
        }
        Ok(prefixes)
    }

    /// Returns the prefix of a grant inside the bucket, or `None` if its directory has no path any more.
    async fn prefix_of(&self, bucket: &Bucket, grant: &Grant) -> S3Result<Option<String>> {
        if grant.directory == self.top {
            return Ok(Some(String::new()));
        }
        let client = Internal(&bucket.caller.client);
        let (top, own) = tokio::try_join!(client.path_of(self.top), client.path_of(grant.directory)).s3()?;
        let Some((top, own)) = top.zip(own) else { return Ok(None) };
        let below = own.strip_prefix(&top[..]).and_then(|rest| rest.strip_prefix(b"/"));
        Ok(below.map(|below| format!("{}/", String::from_utf8_lossy(below))))
    }
}

/// Returns a bucket whose policy is about to be read. The policy names the public directories, which visitors
/// must not be able to discover.
async fn bucket_to_inspect(call: &OperationContext, name: &str) -> S3Result<Bucket> {
    if call.key.signer.id == ANONYMOUS {
        return Err(s3_error!(AccessDenied, "reading a bucket's policy needs a signed request"));
    }
    call.bucket(name).await
}

pub async fn get(
    call: &mut OperationContext,
    input: GetBucketPolicyInput,
) -> S3Result<GetBucketPolicyOutput> {
    let bucket = bucket_to_inspect(call, &input.bucket).await?;
    let prefixes = BucketGrants::of(call, &bucket).await?.prefixes(&bucket).await?;
    if prefixes.is_empty() {
        return Err(s3_error!(NoSuchBucketPolicy, "the bucket has no policy, so nothing in it is public"));
    }
    Ok(GetBucketPolicyOutput { policy: Some(bucket_policy::format(&prefixes, &input.bucket)) })
}

pub async fn status(
    call: &mut OperationContext,
    input: GetBucketPolicyStatusInput,
) -> S3Result<GetBucketPolicyStatusOutput> {
    let bucket = bucket_to_inspect(call, &input.bucket).await?;
    let is_public = !BucketGrants::of(call, &bucket).await?.grants.is_private();
    Ok(GetBucketPolicyStatusOutput { policy_status: Some(PolicyStatus { is_public: Some(is_public) }) })
}

pub async fn put(
    call: &mut OperationContext,
    input: PutBucketPolicyInput,
) -> S3Result<PutBucketPolicyOutput> {
    let bucket = call.bucket_of_admin(&input.bucket).await?;
    let found = BucketGrants::of(call, &bucket).await?;
    let existing = found.prefixes(&bucket).await?;
    let wanted = bucket_policy::parse(&input.policy, &input.bucket, &existing).s3()?;
    // An admin of the bucket may revoke some prefixes and keep the others.
    if wanted.iter().any(|(prefix, access)| existing.get(prefix) != Some(access)) {
        check_may_grant(&bucket)?;
    }
    Box::pin(replace(call, &bucket, &found, &wanted)).await.map(|()| PutBucketPolicyOutput {})
}

pub async fn delete(
    call: &mut OperationContext,
    input: DeleteBucketPolicyInput,
) -> S3Result<DeleteBucketPolicyOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let found = BucketGrants::of(call, &bucket).await?;
    if !found.grants.is_private() {
        let bucket = call.bucket_of_admin(&input.bucket).await?;
        Box::pin(replace(call, &bucket, &found, &PublicPrefixes::new())).await?;
    }
    Ok(DeleteBucketPolicyOutput {})
}

/// Revokes the public access to an empty bucket that is about to be deleted, because S3 deletes a policy with
/// its bucket. Does nothing for a caller who may not do that, so that the grants keep the bucket.
pub(super) async fn end_with_bucket(call: &OperationContext, bucket: &Bucket) -> S3Result<()> {
    if !is_admin_everywhere(bucket) {
        return Ok(());
    }
    let found = BucketGrants::of(call, bucket).await?;
    if found.grants.inside.is_empty() || bucket.has_objects().await? || bucket.has_versions().await? {
        return Ok(());
    }
    for grant in &found.grants.inside {
        if_found(bucket.caller.client.revoke_public_access(grant.directory).await)?;
    }
    Ok(())
}

fn is_admin_everywhere(bucket: &Bucket) -> bool {
    bucket
        .caller
        .key
        .grants
        .iter()
        .any(|grant| grant.directory == InodeId::ROOT && grant.role == UserRole::Admin)
}

/// Makes the grants in a bucket match a policy. Grants are revoked first, so a request that fails partway
/// leaves nothing public that neither the old nor the new policy allows, and can be repeated.
async fn replace(
    call: &OperationContext,
    bucket: &Bucket,
    found: &BucketGrants,
    wanted: &PublicPrefixes,
) -> S3Result<()> {
    if found.grants.inherited > wanted.get("").or(wanted.get("*")).copied() {
        return Err(s3_error!(
            InvalidRequest,
            "a grant on a directory above the bucket allows more than this: see `eggsctl grants`, and use `eggsctl revoke anonymous DIR`"
        ));
    }
    let client = &bucket.caller.client;
    let mut directories = BTreeMap::new();
    for (prefix, &access) in wanted {
        let directory = bucket.make_directories(&names_of(prefix)?, None).await?;
        let widest = directories.entry(directory.inode()).or_insert(access);
        *widest = access.max(*widest);
    }
    let starred = wanted.keys().filter(|prefix| prefix.ends_with('*')).cloned().collect();
    if starred != found.starred {
        let set_xattrs = vec![bucket_policy::starred_xattr(&starred)];
        let changes = AttributeChanges { set_xattrs, ..AttributeChanges::default() };
        client.set_attributes_inode(found.top, changes).await.s3()?;
    }
    let unwanted = found.grants.inside.iter().filter(|grant| !directories.contains_key(&grant.directory));
    let unwanted = unwanted.collect::<Vec<_>>();
    for grant in &unwanted {
        if_found(client.revoke_public_access(grant.directory).await)?;
    }
    for (&directory, &access) in &directories {
        // The policy can only restate a grant for writing, which may be on a directory above the bucket.
        if access == PublicAccess::Write {
            continue;
        }
        // Skip a grant that exists, because repeating it makes the janitor visit the whole tree again.
        if found
            .grants
            .inside
            .iter()
            .any(|old| old.directory == directory && public::access_of(old) == access)
        {
            continue;
        }
        match client.grant_public_reads(directory, access == PublicAccess::Get).await {
            Err(error) if error.refusal() == Some(Refusal::PermissionDenied) => {
                return Err(needs_cluster_admin());
            }
            granted => granted.s3()?,
        }
    }
    // Prune last, because only its grant keeps an empty directory of the new policy.
    for grant in unwanted {
        if let Ok(Some(prefix)) = found.prefix_of(bucket, grant).await {
            bucket.prune(&names_of(&prefix).unwrap_or_default(), Prune::Implied).await;
        }
    }
    await_effect(call, &directories).await
}

fn names_of(prefix: &str) -> S3Result<Vec<Bytes>> {
    key::split(prefix).map(|(names, _)| names).s3()
}

fn needs_cluster_admin() -> s3s::S3Error {
    s3_error!(
        AccessDenied,
        "making objects public needs the key of a cluster admin, and a cluster that requires logins (`eggsctl close`); an admin can also run `eggsctl grant anonymous DIR reader`, which allows listing too"
    )
}

fn check_may_grant(bucket: &Bucket) -> S3Result<()> {
    if !is_admin_everywhere(bucket) {
        return Err(needs_cluster_admin());
    }
    if bucket.caller.key.key.root != InodeId::ROOT {
        return Err(s3_error!(
            InvalidRequest,
            "this key has its own root directory, but unsigned requests see only the buckets in /: move the bucket there, and use a key without --root"
        ));
    }
    Ok(())
}

/// Waits until this gateway applies the new grants to all objects, because programs expect a policy to be in
/// effect when their request returns.
async fn await_effect(
    call: &OperationContext,
    directories: &BTreeMap<InodeId, PublicAccess>,
) -> S3Result<()> {
    let deadline = Instant::now() + READY_WAIT_MAX;
    loop {
        // After this pause, the cached grants are too old to be used.
        sleep(VERY_FRESH).await;
        let grants = call.key.callers.public_grants().await?;
        let is_pending =
            grants.iter().any(|grant| directories.contains_key(&grant.directory) && !grant.is_ready);
        if !is_pending || Instant::now() >= deadline {
            return Ok(());
        }
    }
}
