//! Finds the endpoint and credentials for a provider in the environment and, for S3, also in an AWS profile.
//!
//! The default profile is used unless the environment provides both keys and an endpoint.

use std::sync::Arc;

use crate::key_file::KeyFile;
use crate::profile::{Profile, ProfileFiles, expand_home};
use crate::settings::{Environment, unusable};
use crate::{Provider, Result, Settings};

/// The endpoint and credentials for a provider. This type deliberately does not implement `Debug`, so that
/// the credentials cannot be logged.
pub(crate) struct CloudAccess {
    /// The access key id, or the account name for Azure.
    pub id: Option<String>,
    pub key: Option<String>,
    pub token: Option<String>,
    /// The keys of a profile, which are used if the environment has none.
    pub key_file: Option<Arc<KeyFile>>,
    pub url: Option<String>,
    pub region: Option<String>,
    /// The trusted CA certificates. If `None`, the system's certificates are used.
    pub issuers: Option<Vec<reqwest::Certificate>>,
    pub uses_identity: bool,
}

/// Names of a provider's environment variables. If a setting has several names, the first variable that is
/// set is used.
pub(crate) struct ProviderVariables {
    pub id: &'static str,
    pub key: &'static str,
    token: &'static [&'static str],
    url: &'static [&'static str],
    region: &'static [&'static str],
}

impl ProviderVariables {
    pub fn of(provider: Provider) -> ProviderVariables {
        match provider {
            Provider::S3 => ProviderVariables {
                id: "AWS_ACCESS_KEY_ID",
                key: "AWS_SECRET_ACCESS_KEY",
                token: &["AWS_SESSION_TOKEN"],
                url: &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"],
                region: &["AWS_REGION", "AWS_DEFAULT_REGION"],
            },
            Provider::Azure => ProviderVariables {
                id: "AZURE_STORAGE_ACCOUNT",
                key: "AZURE_STORAGE_KEY",
                token: &[],
                url: &["AZURE_STORAGE_ENDPOINT"],
                region: &[],
            },
            Provider::Google => ProviderVariables {
                id: "GCP_ACCESS_KEY_ID",
                key: "GCP_SECRET_ACCESS_KEY",
                token: &[],
                url: &["GCP_ENDPOINT_URL"],
                region: &["GCP_REGION"],
            },
        }
    }
}

impl CloudAccess {
    pub fn find(
        provider: Provider,
        settings: &Settings,
        environment: Environment<'_>,
    ) -> Result<CloudAccess> {
        let environment = &|name: &str| environment(name).filter(|value| !value.is_empty());
        let get = |names: &[&str], check: SettingValidator| {
            names.iter().find_map(|name| Some(check(name, environment(name)?))).transpose()
        };
        let names = ProviderVariables::of(provider);
        let mut access = CloudAccess {
            id: get(&[names.id], unquoted_word)?,
            key: get(&[names.key], word)?,
            token: get(names.token, word)?,
            key_file: None,
            url: get(names.url, url)?,
            region: get(names.region, word)?,
            issuers: None,
            uses_identity: settings.identity && provider != Provider::Google,
        };
        let needs_keys = !settings.anonymous && !access.uses_identity;
        let profile = match provider {
            Provider::S3 => access.add_aws_files(needs_keys, environment)?,
            _ => Profile::default(),
        };
        if needs_keys && access.key_file.is_none() && (access.id.is_none() || access.key.is_none()) {
            let mut message = format!("there are no credentials: set {} and {}", names.id, names.key);
            if !profile.name().is_empty() {
                message += &format!(", or add keys to the profile '{}' in ~/.aws", profile.name());
            }
            if provider != Provider::Google {
                message += ", or use --cloud-identity";
            }
            return Err(unusable(message));
        }
        if access.url.is_none() && profile.is_missing() {
            return Err(unusable(format!(
                "AWS_PROFILE is set to the profile '{}', which does not exist in ~/.aws",
                profile.name()
            )));
        }
        Ok(access)
    }

    pub fn is_http(&self) -> bool {
        self.url.as_ref().is_some_and(|url| url.starts_with("http:"))
    }

    /// Fills in the settings that the environment lacks from the AWS configuration files, and returns the
    /// profile that was used.
    fn add_aws_files(&mut self, needs_keys: bool, environment: Environment<'_>) -> Result<Profile> {
        let lacks_keys = needs_keys && self.id.is_none() && self.key.is_none();
        let name = environment("AWS_PROFILE").or_else(|| environment("AWS_DEFAULT_PROFILE"));
        let files = ProfileFiles::locate(name.as_deref().unwrap_or("default"), environment);
        let profile = if name.is_some() || lacks_keys {
            files.read()?
        } else if needs_keys && self.url.is_none() {
            // Read only the default profile of the AWS config file, and tolerate errors: a daemon may not be
            // allowed to read its home directory.
            files.read_config()
        } else {
            Profile::default()
        };
        if lacks_keys {
            self.key_file = profile.keys()?.map(|keys| Arc::new(KeyFile::new(files, keys)));
        }
        if self.url.is_none() {
            self.url = profile.validated("endpoint_url", url)?;
        }
        if self.region.is_none() {
            self.region = profile.validated("region", word)?;
        }
        let bundle = environment("AWS_CA_BUNDLE").or_else(|| profile.get("ca_bundle"));
        if let Some(path) = bundle.filter(|_| !self.is_http()) {
            self.issuers = Some(read_issuers(&expand_home(&path, environment).unwrap_or(path))?);
        }
        Ok(profile)
    }
}

/// A function that validates a setting, given its name and value. Its errors never quote the value.
pub(crate) type SettingValidator = fn(&str, String) -> Result<String>;

pub(crate) fn word(name: &str, value: String) -> Result<String> {
    if value.bytes().all(|byte| byte.is_ascii_graphic()) {
        Ok(value)
    } else {
        Err(unusable(format!("{name} contains spaces or other invalid characters")))
    }
}

/// Like [`word`], but also rejects the quotes that `docker --env-file`, for example, leaves in a value.
fn unquoted_word(name: &str, value: String) -> Result<String> {
    if ['"', '\''].into_iter().any(|quote| value.starts_with(quote) && value.ends_with(quote)) {
        return Err(unusable(format!("the value of {name} includes quotes: remove them")));
    }
    word(name, value)
}

fn url(name: &str, value: String) -> Result<String> {
    let url = word(name, value)?;
    let is_plain =
        matches!(url.split_once("://"), Some(("http" | "https", _))) && !url.contains(['@', '?', '#']);
    if is_plain && reqwest::Url::parse(&url).is_ok() {
        Ok(url)
    } else {
        Err(unusable(format!("{name} is not of the form https://HOST[:PORT][/PATH]")))
    }
}

fn read_issuers(path: &str) -> Result<Vec<reqwest::Certificate>> {
    let refusal = |why: String| unusable(format!("{path}, specified by AWS_CA_BUNDLE or ca_bundle, {why}"));
    let pem = std::fs::read(path).map_err(|error| refusal(format!("cannot be read: {error}")))?;
    let issuers = reqwest::Certificate::from_pem_bundle(&pem).ok().filter(|issuers| !issuers.is_empty());
    issuers.ok_or_else(|| refusal("contains no PEM certificates".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_in_the_environment_keep_the_endpoint_of_the_default_profile() {
        let config = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&config, "[default]\nendpoint_url = http://private\nregion = lab\nsso_session = s\n")
            .unwrap();
        let environment = |name: &str| match name {
            "AWS_CONFIG_FILE" => Some(config.path().display().to_string()),
            "AWS_ACCESS_KEY_ID" | "AWS_SECRET_ACCESS_KEY" => Some("exported".to_owned()),
            _ => None,
        };
        let mistyped =
            |name: &str| environment(name).or((name == "AWS_PROFILE").then(|| "defualt".to_owned()));
        assert!(CloudAccess::find(Provider::S3, &Settings::default(), &mistyped).is_err());
        let access = CloudAccess::find(Provider::S3, &Settings::default(), &environment).unwrap();
        assert_eq!(
            [access.url, access.region, access.id].map(Option::unwrap),
            ["http://private", "lab", "exported"]
        );
    }
}
