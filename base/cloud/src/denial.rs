//! Explains a denied request by naming the permission that it needs.

use object_store::list::PaginatedListOptions;

use crate::{Bucket, Error, ErrorKind, Provider, listing};

/// The permission that a request needs.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Permission {
    List,
    Read,
    Write,
    Delete,
}

impl Permission {
    /// Returns the name that the provider's policies use.
    fn name(self, provider: Provider) -> &'static str {
        match (provider, self) {
            (Provider::S3, Permission::List) => "s3:ListBucket",
            (Provider::S3, Permission::Read) => "s3:GetObject",
            (Provider::S3, Permission::Write) => "s3:PutObject",
            (Provider::S3, Permission::Delete) => "s3:DeleteObject",
            (Provider::Google, Permission::List) => "storage.objects.list",
            (Provider::Google, Permission::Read) => "storage.objects.get",
            (Provider::Google, Permission::Write) => {
                "storage.objects.create (and storage.objects.delete, to replace an object)"
            }
            (Provider::Google, Permission::Delete) => "storage.objects.delete",
            (Provider::Azure, Permission::List | Permission::Read) => "containers/blobs/read",
            (Provider::Azure, Permission::Write) => "containers/blobs/write",
            (Provider::Azure, Permission::Delete) => "containers/blobs/delete",
        }
    }
}

impl Bucket {
    /// Converts the error of a request that needs `permission`. A denial names that permission.
    pub(crate) fn error_of(&self, permission: Permission, error: impl Into<Error>) -> Error {
        error.into().naming(permission.name(self.address.provider))
    }

    /// Finds the cause of a denied read. AWS also denies the read of a missing object, unless the credentials
    /// may list the whole bucket, so this lists the object's key. The result is `NotFound` if the key is
    /// absent.
    pub(crate) async fn explain_denied_read(&self, path: &str, denied: Error) -> Error {
        let provider = self.address.provider;
        if provider == Provider::Azure {
            return self.error_of(Permission::Read, denied);
        }
        let key = self.address.key(path);
        // A key is listed before all other keys that begin with it.
        let options =
            PaginatedListOptions { delimiter: Some("/".into()), max_keys: Some(1), ..Default::default() };
        match self.store.list_paginated(Some(&key), options).await.map_err(Error::from) {
            Ok(page) => {
                let objects = &page.result.objects;
                let has_entry = !objects.is_empty() || !page.result.common_prefixes.is_empty();
                let is_conclusive = has_entry || page.page_token.is_none_or(|token| token.is_empty());
                if is_conclusive && !objects.iter().any(|object| listing::key(&object.location) == key) {
                    Error::not_found()
                } else {
                    self.error_of(Permission::Read, denied)
                }
            }
            Err(error) if error.is_denial() => {
                let [read, list] = [Permission::Read, Permission::List].map(|needed| needed.name(provider));
                denied.naming(&format!("{read}, and {list}, without which a missing object is denied too"))
            }
            // The response to a HEAD request has no error code, so only the listing may show that the keys
            // are not valid.
            Err(error) if error.kind() == ErrorKind::Unusable => error,
            Err(_) => self.error_of(Permission::Read, denied),
        }
    }
}
