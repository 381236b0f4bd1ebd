//! Settings for bucket access: the source of credentials, and the request timeout.
//!
//! Keys are read from the environment or a profile, never from arguments, which other users can see. Without
//! keys, the machine's own identity is used only if the user opts in, because that sends requests to the
//! cloud's metadata address.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::list::PaginatedListStore;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, RetryConfig};

use crate::access::{CloudAccess, ProviderVariables};
use crate::raw::CloudRequestSigner;
use crate::s3_options::{S3Options, virtual_endpoint};
use crate::transport::Connector;
use crate::{Address, Error, ErrorKind, Provider, Result};

pub(crate) const FIRST_PAUSE: Duration = Duration::from_millis(50);
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(3);
const GOOGLE_ENDPOINT: &str = "https://storage.googleapis.com";

/// Settings for accessing cloud buckets.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[group(id = "cloud")]
#[non_exhaustive]
pub struct Settings {
    /// How long to retry a request to a bucket. A single attempt is aborted when no bytes have been
    /// transferred for half of this time
    #[arg(long = "cloud-timeout", id = "cloud_timeout", value_name = "TIME", default_value = "60s", value_parser = timeout)]
    pub timeout: Duration,
    /// Use this machine's role or managed identity if the environment has no keys
    #[arg(long = "cloud-identity", id = "cloud_identity")]
    pub identity: bool,
    /// Send unsigned requests, for public buckets
    #[arg(long = "cloud-anonymous", id = "cloud_anonymous", conflicts_with = "cloud_identity")]
    pub anonymous: bool,
}

fn timeout(text: &str) -> Result<Duration, String> {
    let range = Duration::from_secs(1)..=Duration::from_secs(3600);
    // humantime 2.4 panics if its terms add up to 2^64 seconds, which takes longer numbers or more terms.
    let is_short = |number: &str| number.len() <= 9;
    let short = Some(text)
        .filter(|text| text.len() <= 64 && text.split(char::is_alphabetic).map(str::trim).all(is_short));
    let timeout = short.and_then(|text| humantime::parse_duration(text).ok());
    let timeout = timeout.filter(|timeout| range.contains(timeout));
    timeout.ok_or_else(|| "a duration from 1s to 1h is expected".to_owned())
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { timeout: Duration::from_secs(60), identity: false, anonymous: false }
    }
}

pub(crate) trait ListableObjectStore: ObjectStore + PaginatedListStore {}
impl<T: ObjectStore + PaginatedListStore> ListableObjectStore for T {}

pub(crate) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Settings {
    /// Returns the settings as command-line flags, to pass them to another process.
    pub fn to_flags(&self) -> Vec<String> {
        let flags = [(self.identity, "--cloud-identity"), (self.anonymous, "--cloud-anonymous")];
        let set = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.to_owned());
        set.chain([format!("--cloud-timeout={}ms", self.timeout.as_millis())]).collect()
    }

    /// Builds the client for the bucket at `address`, without sending any request.
    pub(crate) fn store(
        &self,
        address: &Address,
        environment: Environment<'_>,
    ) -> Result<Arc<dyn ListableObjectStore>> {
        install_tls();
        let mut access = CloudAccess::find(address.provider, self, environment)?;
        // Loading the system's certificates takes time, and fails where there are none.
        let issuers =
            if access.is_http() && !access.uses_identity { Some(Vec::new()) } else { access.issuers.take() };
        let s3_options = if address.provider == Provider::S3 {
            S3Options::read(environment)?
        } else {
            S3Options::default()
        };
        if s3_options.is_virtual_hosted {
            access.url = access.url.map(|url| virtual_endpoint(&url, &address.bucket)).transpose()?;
        }
        let key_file = access.key_file.clone();
        let connector =
            Connector { timeout: self.timeout, issuers, signer: Arc::default(), key_file, s3_options };
        let names = ProviderVariables::of(address.provider);
        let built = match address.provider {
            Provider::Azure if access.id.is_none() => {
                return Err(unusable(format!("{} is not set", names.id)));
            }
            Provider::Azure => self.azure(address, access, &connector),
            Provider::S3 | Provider::Google => self.s3(address, access, &connector),
        };
        // Discard the `object_store` error, because its message may quote part of the key.
        built.map_err(|_| {
            unusable(format!(
                "{} or {} is not valid, or this host has no certificates for TLS",
                names.id, names.key
            ))
        })
    }

    fn retry(&self) -> RetryConfig {
        let backoff = BackoffConfig { init_backoff: FIRST_PAUSE, max_backoff: PAUSE_MAX, base: 2.0 };
        RetryConfig { backoff, max_retries: usize::MAX, retry_timeout: self.timeout }
    }

    fn azure(
        &self,
        address: &Address,
        access: CloudAccess,
        connector: &Connector,
    ) -> object_store::Result<Arc<dyn ListableObjectStore>> {
        let mut azure = if access.uses_identity {
            MicrosoftAzureBuilder::from_env()
        } else {
            MicrosoftAzureBuilder::new()
        };
        azure = azure.with_client_options(ClientOptions::new().with_allow_http(access.is_http()));
        azure = access.key.into_iter().fold(azure, MicrosoftAzureBuilder::with_access_key);
        azure = access.url.into_iter().fold(azure, MicrosoftAzureBuilder::with_endpoint);
        let account = access.id.unwrap_or_default();
        let store = azure
            .with_account(&account)
            .with_container_name(&address.bucket)
            .with_skip_signature(self.anonymous)
            .with_retry(self.retry())
            .with_http_connector(connector.clone())
            .build()?;
        connector.signer.get_or_init(|| CloudRequestSigner::Azure {
            credentials: Arc::downgrade(store.credentials()),
            account,
        });
        Ok(Arc::new(store))
    }

    fn s3(
        &self,
        address: &Address,
        access: CloudAccess,
        connector: &Connector,
    ) -> object_store::Result<Arc<dyn ListableObjectStore>> {
        let mut s3 = if access.uses_identity { AmazonS3Builder::from_env() } else { AmazonS3Builder::new() };
        s3 = s3.with_client_options(ClientOptions::new().with_allow_http(access.is_http()));
        if let Some((id, key)) = access.id.zip(access.key) {
            s3 = s3.with_access_key_id(id).with_secret_access_key(key);
        }
        if let Some(key_file) = access.key_file {
            s3 = s3.with_credentials(key_file);
        }
        if connector.s3_options.is_virtual_hosted {
            s3 = s3.with_virtual_hosted_style_request(true);
        }
        let is_google = address.provider == Provider::Google;
        if is_google {
            s3 = s3.with_endpoint(GOOGLE_ENDPOINT);
        }
        s3 = access.token.into_iter().fold(s3, AmazonS3Builder::with_token);
        s3 = access.url.into_iter().fold(s3, AmazonS3Builder::with_endpoint);
        let region = access.region.unwrap_or_else(|| if is_google { "auto" } else { "us-east-1" }.to_owned());
        let store = s3
            .with_region(&region)
            .with_bucket_name(&address.bucket)
            .with_skip_signature(self.anonymous)
            // Google Cloud Storage does not support bulk deletion.
            .with_disable_bulk_delete(true)
            .with_retry(self.retry())
            .with_http_connector(connector.clone())
            .build()?;
        connector.signer.get_or_init(|| CloudRequestSigner::S3 {
            credentials: Arc::downgrade(store.credentials()),
            region,
        });
        Ok(Arc::new(store))
    }
}

pub(crate) fn install_tls() {
    // This fails only if a provider is already installed, which is fine.
    #[expect(deprecated, reason = "the other provider takes many times as long to build")]
    let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
}

pub(crate) fn unusable(message: String) -> Error {
    Error::new(ErrorKind::Unusable, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(address: &str, variables: &[(&str, &str)]) -> String {
        let environment = |name: &str| {
            variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
        };
        Settings::default().store(&address.parse().unwrap(), &environment).err().unwrap().to_string()
    }

    /// Without both keys no client is built, so no request can be sent to a metadata address.
    #[test]
    fn client_requires_both_keys() {
        assert!(refusal("s3://b", &[]).contains("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"));
        assert!(
            refusal("s3://b", &[("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "")])
                .contains("no credentials")
        );
        assert!(refusal("az://b", &[("AZURE_STORAGE_ACCOUNT", "a")]).contains("no credentials"));
        assert!(
            refusal("gs://b", &[("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "k")])
                .contains("GCP_ACCESS_KEY_ID")
        );
    }

    #[test]
    fn out_of_range_timeout_is_rejected() {
        assert_eq!(
            ["3600000ms", "1 minute 30 seconds"].map(timeout),
            [3600, 90].map(|seconds| Ok(Duration::from_secs(seconds)))
        );
        for wrong in ["", "0s", "61m", "18446744073709551615s1000ms"] {
            assert!(timeout(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn errors_do_not_quote_invalid_settings() {
        let keys = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "k")];
        for said in [
            refusal("s3://b", &[keys[0], ("AWS_SECRET_ACCESS_KEY", "hidden\r")]),
            refusal("s3://b", &[keys[0], keys[1], ("AWS_ENDPOINT_URL", "http://id:hidden@127.0.0.1")]),
            refusal("s3://b", &[("AWS_ACCESS_KEY_ID", "\"hidden\""), keys[1]]),
            refusal("az://b", &[("AZURE_STORAGE_ACCOUNT", "a"), ("AZURE_STORAGE_KEY", "hidden!")]),
        ] {
            assert!(!said.contains("hidden"), "{said}");
        }
    }
}
