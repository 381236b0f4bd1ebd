//! Buckets are the directories in the root of an access key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use eggs_client::{Directory, Grant, InodeId, ListOptions, Refusal, Time, UserRole};
use eggs_proto::access::Role;
use eggs_proto::settings::{Setting, check_may_end};
use eggs_proto::totals;
use eggs_s3_core::key::{self, UPLOADS};
use eggs_s3_core::list::Shown;
use s3s::dto::*;
use s3s::{S3Error, S3Result, s3_error};

use super::{FIRST_REGION, OperationContext, lock, page_size, policy, uploads, versioning};
use crate::bucket::shown;
use crate::callers::ANONYMOUS;
use crate::error::{InS3 as _, if_found};

/// Maximum number of buckets in a page, as in S3.
const BUCKETS_MAX: usize = 10_000;
/// A small page size, because the first entry usually shows that a bucket is not empty.
const LEFTOVERS_PAGE: u32 = 16;

pub async fn list(call: &mut OperationContext, input: ListBucketsInput) -> S3Result<ListBucketsOutput> {
    let count_max = page_size(input.max_buckets, BUCKETS_MAX)?.max(1);
    let prefix = input.prefix.as_deref().unwrap_or_default();
    let after = input.continuation_token.unwrap_or_default();
    let is_wanted = |name: &&str| {
        key::is_bucket(name) && key::bucket(name).1.is_none() && name.starts_with(prefix) && **name > *after
    };
    let mut found = BTreeMap::<String, Time>::new();
    let listable = listable(call).await?;
    let may_show = |bucket: InodeId| listable.as_ref().is_none_or(|listable| listable.contains(&bucket.0));
    let mut listing = call.caller.root.list(ListOptions::default());
    while found.len() <= count_max {
        match listing.next().await {
            Err(error) if error.refusal() == Some(Refusal::PermissionDenied) => {
                found = granted(call).await?;
                found.retain(|name, _| is_wanted(&name.as_str()));
                break;
            }
            entry => {
                let Some(entry) = entry.s3()? else { break };
                let is_shown = entry.target.is_directory() && may_show(entry.target);
                let name = std::str::from_utf8(&entry.name).ok().filter(|_| is_shown);
                found.extend(name.filter(is_wanted).map(|name| (name.to_owned(), entry.created_at)));
            }
        }
    }
    let continuation_token = found.keys().nth(count_max - 1).filter(|_| found.len() > count_max).cloned();
    let buckets = found.into_iter().take(count_max).map(|(name, created_at)| Bucket {
        name: Some(name),
        // Always set the creation date, because programs rely on it. An ancestor of the caller's granted
        // directories may show no time.
        creation_date: Some(eggs_client::system_time(created_at).unwrap_or(UNIX_EPOCH).into()),
        ..Default::default()
    });
    Ok(ListBucketsOutput {
        buckets: Some(buckets.collect()),
        continuation_token,
        owner: call.owner(),
        prefix: input.prefix.map(|prefix| super::list::shown(&Default::default(), &prefix)),
    })
}

/// Whether a grant lets the caller read objects, but not discover them.
fn is_hidden(call: &OperationContext, grant: &Grant) -> bool {
    grant.is_unlisted && call.key.signer.id == ANONYMOUS
}

/// Returns the directories in which the caller may list something, or `None` if no bucket has to be hidden.
async fn listable(call: &OperationContext) -> S3Result<Option<BTreeSet<u64>>> {
    let grants = &call.caller.key.grants;
    let listed = grants.iter().filter(|grant| !is_hidden(call, grant)).collect::<Vec<_>>();
    if listed.len() == grants.len() || listed.iter().any(|grant| grant.directory == InodeId::ROOT) {
        return Ok(None);
    }
    let mut directories = BTreeSet::new();
    for grant in listed {
        match call.caller.with_ancestors(grant.directory).await {
            Ok(lineage) => directories.extend(lineage),
            Err(error) if error.refusal().is_some() => {}
            Err(error) => return Err(error).s3(),
        }
    }
    Ok(Some(directories))
}

/// Returns the buckets in which the caller has grants. This is for a caller who may not list its root, as
/// with hosts that run 0.3.0.
async fn granted(call: &OperationContext) -> S3Result<BTreeMap<String, Time>> {
    let key = &call.caller.key;
    let mut found = BTreeMap::new();
    let root = key.key.root_path.strip_suffix(b"/").unwrap_or(&key.key.root_path);
    let listed = key.grants.iter().filter(|grant| !is_hidden(call, grant));
    let below = listed.filter_map(|grant| grant.path.strip_prefix(root)?.strip_prefix(b"/"));
    for path in below.collect::<Vec<_>>() {
        let name = path.split(|&byte| byte == b'/').next().unwrap_or_default();
        // The directory may have moved since it was granted.
        match call.caller.root.lookup(name).await {
            Ok(bucket) => drop(found.insert(String::from_utf8_lossy(name).into_owned(), bucket.created_at)),
            Err(error) if error.refusal().is_some() => {}
            Err(error) => return Err(error).s3(),
        }
    }
    Ok(found)
}

pub async fn create(call: &mut OperationContext, input: CreateBucketInput) -> S3Result<CreateBucketOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let name = &input.bucket;
    let made = CreateBucketOutput { location: Some(format!("/{name}")), ..Default::default() };
    let is_valid = s3s::path::check_bucket_name(name) && !name.contains(".-") && !name.contains("-.");
    if !is_valid && bucket.reach(&[], false).await.is_err() {
        return Err(s3_error!(
            InvalidBucketName,
            "a new bucket's name must have 3 to 63 lowercase letters, digits, dots and dashes"
        ));
    }
    let has_lock = input.object_lock_enabled_for_bucket == Some(true);
    let directory = bucket.make_inheriting(&call.caller.root, &bucket.name, None).directory().await;
    match directory {
        Ok(directory) if has_lock => lock::enable_in_new(call, name, directory.inode()).await.map(|()| made),
        Ok(_) => Ok(made),
        // Programs ensure that a bucket exists by creating it, even if they are only allowed to write in it.
        Err(_) if bucket.reach(&[], false).await.is_ok() => match &*call.region {
            FIRST_REGION if has_lock => lock::check_existing(&bucket).await.map(|()| made),
            FIRST_REGION => Ok(made),
            _ => Err(s3_error!(BucketAlreadyOwnedByYou, "the bucket exists")),
        },
        Err(error) if error.is_exists() => {
            Err(s3_error!(BucketAlreadyExists, "a file with this name already exists"))
        }
        Err(error) => Err(error).s3(),
    }
}

pub async fn head(call: &mut OperationContext, input: HeadBucketInput) -> S3Result<HeadBucketOutput> {
    call.bucket(&input.bucket).await?.reach(&[], false).await?;
    Ok(HeadBucketOutput { bucket_region: Some(call.region.to_string()), ..Default::default() })
}

pub async fn location(
    call: &mut OperationContext,
    input: GetBucketLocationInput,
) -> S3Result<GetBucketLocationOutput> {
    call.bucket(&input.bucket).await?.reach(&[], false).await?;
    let region = Some(call.region.to_string()).filter(|region| region != FIRST_REGION);
    Ok(GetBucketLocationOutput { location_constraint: region.map(Into::into) })
}

pub async fn delete(call: &mut OperationContext, input: DeleteBucketInput) -> S3Result<DeleteBucketOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    Box::pin(policy::end_with_bucket(call, &bucket)).await?;
    Box::pin(clear(call, &bucket)).await?;
    remove(&call.caller.root, &bucket.name).await.map(|()| DeleteBucketOutput {})
}

fn not_empty() -> S3Error {
    s3_error!(
        BucketNotEmpty,
        "the bucket contains objects, or files that are not objects, such as links and files that a mount has not finished writing"
    )
}

/// Fails if removing the directory would orphan a setting.
async fn check_nothing_depends_on(call: &OperationContext, directory: &Directory) -> S3Result<()> {
    let mut settings = call.caller.client.settings_of(directory.inode()).await.s3()?;
    let has_policies = settings.contains(&Setting::Quota) || settings.contains(&Setting::Policies);
    settings.retain(|setting| match setting {
        Setting::Grants | Setting::Export | Setting::AccessKeyRoot | Setting::Mount => true,
        Setting::Quota | Setting::Policies | Setting::Snapshots | Setting::Keys | Setting::ShareLinks => {
            false
        }
    });
    if settings.is_empty() {
        return if has_policies { check_may_end_policies(call, directory).await } else { Ok(()) };
    }
    let names = settings.iter().map(|setting| setting.name()).collect::<Vec<_>>().join(", ");
    Err(s3_error!(
        BucketNotEmpty,
        "the bucket or a directory in it has settings ({names}): remove it with eggsctl"
    ))
}

/// Checks that the caller may remove the directory's policies. The servers check this too, but only after the
/// directories below have been removed.
async fn check_may_end_policies(call: &OperationContext, directory: &Directory) -> S3Result<()> {
    let own = call.caller.client.stat_inode(directory.inode()).await.s3()?.policies.unwrap_or_default();
    // A bucket that has grants is never removed, so only grants on its ancestors count.
    let above = call.caller.with_ancestors(call.caller.root.inode()).await.s3()?;
    let role_in = |directories: &[u64]| {
        let mut of_admin = call.caller.key.grants.iter().filter(|grant| grant.role == UserRole::Admin);
        let is_admin = of_admin
            .any(|grant| grant.directory == InodeId::ROOT || directories.contains(&grant.directory.0));
        if is_admin { Role::Admin } else { Role::Writer }
    };
    // Suggest a grant on an ancestor, because a grant on the bucket itself would keep the bucket from being
    // removed.
    let key = &call.caller.key.key;
    let path = if totals::quotas(&own).is_empty() { &key.root_path[..] } else { &b"/"[..] };
    let command = versioning::admin_command(&key.user, &String::from_utf8_lossy(path));
    check_may_end(&own, &above, role_in)
        .map_err(|reason| s3_error!(AccessDenied, "{reason}; `{command}` gives that role"))
}

async fn remove(parent: &Directory, name: &[u8]) -> S3Result<()> {
    match parent.rmdir(name).await {
        Err(error) if error.refusal() == Some(Refusal::NotEmpty) => Err(not_empty()),
        removed => if_found(removed).map(drop),
    }
}

/// Removes the uploads, and the directories that are not objects. The bucket is left unchanged if it contains
/// anything else, or if the caller may not remove it.
async fn clear(call: &OperationContext, bucket: &crate::bucket::Bucket) -> S3Result<()> {
    let leftovers = leftovers(call, bucket.top().await?).await?;
    if bucket.has_versions().await? {
        return Err(s3_error!(
            BucketNotEmpty,
            "the bucket has old versions or delete markers: delete them by their ids"
        ));
    }
    for (parent, name) in leftovers {
        if name == UPLOADS
            && let Some(uploads) = if_found(parent.directory(UPLOADS).await)?
        {
            uploads::end_while(&uploads, |_| true).await?;
        }
        remove(&parent, &name).await?;
    }
    Ok(())
}

/// Returns the directories of a bucket that has no objects, each as its parent and its name, children first.
async fn leftovers(call: &OperationContext, top: Directory) -> S3Result<Vec<(Directory, Bytes)>> {
    let options = || ListOptions { attributes: true, page: LEFTOVERS_PAGE, ..Default::default() };
    let mut found = Vec::new();
    // The stack of directories from the top down to the one being searched.
    let mut path = vec![(top.list(options()), top)];
    while let Some((listing, directory)) = path.last_mut() {
        let Some(entry) = listing.next().await.s3()? else {
            check_nothing_depends_on(call, directory).await?;
            path.pop();
            continue;
        };
        let metadata = entry.metadata.filter(eggs_client::Metadata::is_directory).ok_or_else(not_empty)?;
        found.push((directory.clone(), entry.name.clone()));
        if entry.name == UPLOADS {
            continue;
        }
        let below = directory.below(metadata.inode).await.s3()?;
        match shown(metadata) {
            Shown::Never => {}
            Shown::WhileEmpty(_) if below.list(options()).next().await.s3()?.is_some() => {}
            _ => return Err(not_empty()),
        }
        path.push((below.list(options()), below));
    }
    found.reverse();
    Ok(found)
}
