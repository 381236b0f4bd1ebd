//! Where credentials come from, and how long a request may take.
//!
//! Keys are read from the environment, never from arguments, which other users can see. Without keys, the machine's own identity is used
//! only if people ask for it, because that sends requests to the cloud's metadata address.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::list::PaginatedListStore;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, RetryConfig};

use crate::listing::AnyKeys;
use crate::{Address, Error, ErrorKind, Provider, Result};

pub(crate) const FIRST_PAUSE: Duration = Duration::from_millis(50);
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(3);
const GOOGLE_ENDPOINT: &str = "https://storage.googleapis.com";

/// How buckets are reached.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[group(id = "cloud")]
#[non_exhaustive]
pub struct Settings {
    /// How long a request to a bucket is tried. One attempt, which moves up to 8 MiB, may take half of it
    #[arg(long = "cloud-timeout", id = "cloud_timeout", value_name = "TIME", default_value = "60s", value_parser = timeout)]
    pub timeout: Duration,
    /// Without keys in the environment, use the role or the managed identity of this machine
    #[arg(long = "cloud-identity", id = "cloud_identity")]
    pub identity: bool,
    /// Sign no requests: for public buckets
    #[arg(long = "cloud-anonymous", id = "cloud_anonymous", conflicts_with = "cloud_identity")]
    pub anonymous: bool,
}

fn timeout(text: &str) -> Result<Duration, String> {
    let range = Duration::from_secs(1)..=Duration::from_secs(3600);
    let timeout = humantime::parse_duration(text).ok().filter(|timeout| range.contains(timeout));
    timeout.ok_or_else(|| "a time from 1s to 1h is expected".to_owned())
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { timeout: Duration::from_secs(60), identity: false, anonymous: false }
    }
}

pub(crate) trait Store: ObjectStore + PaginatedListStore {}
impl<T: ObjectStore + PaginatedListStore> Store for T {}

pub(crate) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Settings {
    /// The settings as flags, to start another process with them.
    pub fn to_flags(&self) -> Vec<String> {
        let flags = [(self.identity, "--cloud-identity"), (self.anonymous, "--cloud-anonymous")];
        let set = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.to_owned());
        set.chain([format!("--cloud-timeout={}ms", self.timeout.as_millis())]).collect()
    }

    /// Sends no request.
    pub(crate) fn store(&self, address: &Address, environment: Environment<'_>) -> Result<Arc<dyn Store>> {
        // It fails if a provider is installed already.
        #[expect(deprecated, reason = "the other provider takes many times as long to build")]
        let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
        let get = |names: &[&str]| {
            let found = names
                .iter()
                .find_map(|name| Some((name, environment(name).filter(|value| !value.is_empty())?)));
            match found {
                Some((name, value)) if !value.bytes().all(|byte| byte.is_ascii_graphic()) => {
                    Err(unusable(format!("{name} has spaces or other characters that it cannot have")))
                }
                found => Ok(found.map(|(_, value)| value)),
            }
        };
        let (keys, endpoint): ([&str; 2], &[&str]) = match address.provider {
            Provider::S3 => {
                (["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"], &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])
            }
            Provider::Azure => (["AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_KEY"], &["AZURE_STORAGE_ENDPOINT"]),
            Provider::Google => (["GCP_ACCESS_KEY_ID", "GCP_SECRET_ACCESS_KEY"], &["GCP_ENDPOINT_URL"]),
        };
        let (id, key, url) = (get(&keys[..1])?, get(&keys[1..])?, get(endpoint)?);
        let is_plain = |url: &String| {
            url.split_once("://").is_some_and(|(scheme, rest)| {
                matches!(scheme, "http" | "https")
                    && !rest.contains(['@', '?', '#'])
                    && reqwest::Url::parse(url).is_ok()
            })
        };
        if !url.as_ref().is_none_or(is_plain) {
            return Err(unusable(format!(
                "{} is not of the form https://HOST[:PORT][/PATH]",
                endpoint.join(" or ")
            )));
        }
        let has_identity = self.identity && address.provider != Provider::Google;
        if !self.anonymous && !has_identity && (id.is_none() || key.is_none()) {
            let or = if address.provider == Provider::Google { "" } else { ", or use --cloud-identity" };
            return Err(unusable(format!("there are no credentials: set {} and {}{or}", keys[0], keys[1])));
        }
        let is_http = url.as_ref().is_some_and(|url| url.starts_with("http:"));
        let options = ClientOptions::new().with_timeout(self.timeout / 2).with_allow_http(is_http);
        // Loading the system's certificates takes time, and fails where there are none.
        let options = options.with_no_system_certificates(is_http && !has_identity);
        let backoff = BackoffConfig { init_backoff: FIRST_PAUSE, max_backoff: PAUSE_MAX, base: 2.0 };
        let retry = RetryConfig { backoff, max_retries: usize::MAX, retry_timeout: self.timeout };
        let built: object_store::Result<Arc<dyn Store>> = if address.provider == Provider::Azure {
            let mut azure =
                if has_identity { MicrosoftAzureBuilder::from_env() } else { MicrosoftAzureBuilder::new() };
            azure = azure.with_account(id.ok_or_else(|| unusable(format!("{} is not set", keys[0])))?);
            azure = key.into_iter().fold(azure, MicrosoftAzureBuilder::with_access_key);
            azure = url.into_iter().fold(azure, MicrosoftAzureBuilder::with_endpoint);
            azure = azure.with_container_name(&address.bucket).with_skip_signature(self.anonymous);
            azure
                .with_client_options(options)
                .with_retry(retry)
                .with_http_connector(AnyKeys)
                .build()
                .map(|store| Arc::new(store) as _)
        } else {
            let mut s3 = if has_identity { AmazonS3Builder::from_env() } else { AmazonS3Builder::new() };
            if let Some((id, key)) = id.zip(key) {
                s3 = s3.with_access_key_id(id).with_secret_access_key(key);
            }
            if address.provider == Provider::Google {
                s3 = s3
                    .with_endpoint(GOOGLE_ENDPOINT)
                    .with_region(get(&["GCP_REGION"])?.unwrap_or_else(|| "auto".to_owned()));
            } else {
                s3 = get(&["AWS_SESSION_TOKEN"])?.into_iter().fold(s3, AmazonS3Builder::with_token);
                s3 = get(&["AWS_REGION", "AWS_DEFAULT_REGION"])?
                    .into_iter()
                    .fold(s3, AmazonS3Builder::with_region);
            }
            s3 = url.into_iter().fold(s3, AmazonS3Builder::with_endpoint);
            // Google has no request that deletes many objects.
            s3 = s3
                .with_bucket_name(&address.bucket)
                .with_skip_signature(self.anonymous)
                .with_disable_bulk_delete(true);
            s3.with_client_options(options)
                .with_retry(retry)
                .with_http_connector(AnyKeys)
                .build()
                .map(|store| Arc::new(store) as _)
        };
        // The library's message may quote a part of the key.
        built.map_err(|_| {
            unusable(format!(
                "{} or {} is not valid, or this host has no certificates for TLS",
                keys[0], keys[1]
            ))
        })
    }
}

fn unusable(message: String) -> Error {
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

    /// No client exists then, so nothing can ask a metadata address.
    #[test]
    fn without_both_keys_there_is_no_client() {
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
    fn wrong_settings_are_not_quoted() {
        let keys = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "k")];
        for said in [
            refusal("s3://b", &[keys[0], ("AWS_SECRET_ACCESS_KEY", "hidden\r")]),
            refusal("s3://b", &[keys[0], keys[1], ("AWS_ENDPOINT_URL", "http://id:hidden@127.0.0.1")]),
            refusal("az://b", &[("AZURE_STORAGE_ACCOUNT", "a"), ("AZURE_STORAGE_KEY", "hidden!")]),
        ] {
            assert!(!said.contains("hidden"), "{said}");
        }
    }
}
